//! A finding as it travels between processes, which may be of different releases.

use serde::{Deserialize, Serialize};

use super::{Finding, FindingKind, Level, Part};

#[derive(Serialize, Deserialize)]
pub(super) struct FindingJson {
    level: Level,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(default)]
    part: Part,
    subject: String,
    seen: String,
    expected: String,
    advice: String,
}

impl From<Finding> for FindingJson {
    fn from(finding: Finding) -> Self {
        Self {
            level: finding.level,
            kind: finding.kind.name().map(str::to_owned),
            part: finding.kind.part(),
            subject: finding.subject,
            seen: finding.seen,
            expected: finding.expected,
            advice: finding.fix,
        }
    }
}

impl From<FindingJson> for Finding {
    fn from(json: FindingJson) -> Self {
        Self {
            level: json.level,
            kind: FindingKind::named(&json.kind.unwrap_or_default(), json.part),
            subject: json.subject,
            seen: json.seen,
            expected: json.expected,
            fix: json.advice,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of_0_5_0() -> Value {
        json!({"level": "error", "part": "store", "subject": "s", "seen": "a", "expected": "b", "advice": "c"})
    }

    fn with(field: &str, value: &str) -> Value {
        let mut json = of_0_5_0();
        json[field] = value.into();
        json
    }

    fn read(json: Value) -> Finding {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn json_has_the_fields_of_0_5_0_and_the_kind() {
        let json = with("kind", "store_full");

        let finding = read(json.clone());

        assert_eq!(finding.kind, FindingKind::StoreFull);
        assert_eq!(finding.fix, "c");
        assert_eq!(json!(finding), json);
    }

    #[test]
    fn finding_without_a_known_kind_keeps_its_part_and_its_texts() {
        for json in [of_0_5_0(), with("kind", "store_on_fire")] {
            let finding = read(json);

            assert_eq!(finding.kind, FindingKind::Unknown(Part::Store));
            assert_eq!(json!(finding), of_0_5_0());
        }
    }

    #[test]
    fn finding_of_another_release_is_read_without_a_known_part() {
        let mut without_part = of_0_5_0();
        without_part.as_object_mut().unwrap().remove("part");

        for json in [without_part, with("part", "weather")] {
            assert_eq!(read(json).kind, FindingKind::Unknown(Part::Unknown));
        }
    }
}
