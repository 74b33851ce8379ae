//! The order of findings: a cause comes before its symptoms.

use serde::{Deserialize, Serialize};

use super::{Finding, Level};

/// What a finding is about. The chart's alerts have the same names in their label `part`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// Settings, certificates and other files.
    Setup,
    Store,
    /// Processes that are missing, or short of a resource.
    Processes,
    /// Engines and their pools.
    Engines,
    /// Names, tokenizers and chat templates.
    Models,
    Peers,
    /// The scorers' copies of the store.
    Index,
    /// The way of the KV events into the store, and the trust in them.
    Events,
    /// Calls and requests that fail or wait.
    Calls,
    Readiness,
    /// The finding is from a newer release, which has further parts.
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// No fault of another part leads to such a finding, so the worse ones come first.
    Cause(Urgency, Part),
    /// A fault of any earlier part may lead to such a finding.
    Symptom(Part, Urgency),
    /// Nothing fails yet, as with a certificate that expires next week.
    Precaution,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Error,
    Warning,
}

/// Findings of the same rank keep their order.
pub fn put_causes_first(findings: &mut [Finding]) {
    findings.sort_by_key(rank);
}

fn rank(finding: &Finding) -> Rank {
    let urgency = match finding.level {
        Level::Error => Urgency::Error,
        Level::Warning => Urgency::Warning,
    };

    match finding.kind.part() {
        Part::Setup if urgency == Urgency::Warning => Rank::Precaution,
        // Such a warning may explain failing calls, but not an index that has stopped.
        Part::Models | Part::Peers if urgency == Urgency::Warning => {
            Rank::Symptom(Part::Events, urgency)
        }
        Part::Index | Part::Events | Part::Calls | Part::Readiness => {
            Rank::Symptom(finding.kind.part(), urgency)
        }
        part => Rank::Cause(urgency, part),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn finding(level: &str, part: &str) -> Finding {
        let fields = json!({"level": level, "part": part, "subject": "", "seen": "", "expected": "", "advice": ""});
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn causes_come_before_symptoms_and_precautions_come_last() {
        let ordered = [
            ("error", "store"),
            ("error", "engines"),
            ("warning", "store"),
            ("warning", "processes"),
            ("error", "index"),
            ("error", "events"),
            ("warning", "models"),
            ("error", "calls"),
            ("warning", "setup"),
        ]
        .map(|(level, part)| finding(level, part));

        let mut findings = ordered.clone();
        findings.reverse();
        put_causes_first(&mut findings);

        assert_eq!(findings, ordered);
    }
}
