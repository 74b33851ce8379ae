//! One fault often hits a whole fleet, so findings with the same fix are shown as one.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Level};

/// A longer list of names in a finding is cut.
pub const NAMES_MAX: usize = 3;

/// Such as `a, b, c and 14 more`.
#[must_use]
pub fn some_names(names: &[&str]) -> String {
    let (named, rest) = names.split_at(names.len().min(NAMES_MAX));
    match rest.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// Merges the findings of one kind that have the same fix, at the position of the first. Those of a few subjects
/// stay apart if they differ in more than their subjects, since merging would hide what was seen.
#[must_use]
pub fn summarize(findings: &[Finding]) -> Vec<Finding> {
    let mut summary = Vec::new();
    for alike in by_fix(findings) {
        if subjects(&alike).len() > NAMES_MAX || differ_only_in_subject(&alike) {
            summary.push(merge(&alike));
        } else {
            summary.extend(alike.into_iter().cloned());
        }
    }
    summary
}

/// No group is empty.
fn by_fix(findings: &[Finding]) -> Vec<Vec<&Finding>> {
    let mut positions = BTreeMap::new();
    let mut groups: Vec<Vec<&Finding>> = Vec::new();

    for finding in findings {
        let key = (finding.level == Level::Error, finding.kind, &finding.fix);
        let position = *positions.entry(key).or_insert(groups.len());
        if position == groups.len() {
            groups.push(Vec::new());
        }
        groups[position].push(finding);
    }
    groups
}

fn differ_only_in_subject(alike: &[&Finding]) -> bool {
    let first = alike[0];
    alike
        .iter()
        .all(|other| other.seen == first.seen && other.expected == first.expected)
}

fn subjects<'a>(alike: &[&'a Finding]) -> Vec<&'a str> {
    let mut named = BTreeSet::new();
    let subjects = alike.iter().map(|finding| finding.subject.as_str());
    subjects.filter(|subject| named.insert(*subject)).collect()
}

fn merge(alike: &[&Finding]) -> Finding {
    Finding {
        subject: some_names(&subjects(alike)),
        seen: text_of_first(alike, |finding| &finding.seen),
        expected: text_of_first(alike, |finding| &finding.expected),
        ..alike[0].clone()
    }
}

/// The first finding's text, with a note if another's differs. `alike` is not empty.
pub fn text_of_first(alike: &[&Finding], text: fn(&Finding) -> &str) -> String {
    let first = text(alike[0]);
    if alike.iter().all(|other| text(other) == first) {
        first.to_owned()
    } else {
        format!("{first} (at the first of them)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::FindingKind;

    fn finding(subject: &str, seen: &str, fix: &str) -> Finding {
        Finding {
            level: Level::Warning,
            kind: FindingKind::EngineDown,
            subject: subject.to_owned(),
            seen: seen.to_owned(),
            expected: "an engine".to_owned(),
            fix: fix.to_owned(),
        }
    }

    #[test]
    fn many_findings_with_one_fix_are_summarized_as_one() {
        let silent = |number| finding(&format!("e{number}"), &format!("{number} s"), "start it");
        let mut findings = Vec::from_iter((0..300).map(silent));
        findings.insert(7, finding("other", "full", "empty it"));

        let [silent, other] = summarize(&findings).try_into().unwrap();

        assert_eq!(silent.subject, "e0, e1, e2 and 297 more");
        assert_eq!(silent.seen, "0 s (at the first of them)");
        assert_eq!(silent.expected, "an engine");
        assert_eq!(other, findings[7]);
    }

    #[test]
    fn findings_of_different_kinds_are_never_merged() {
        let down = finding("a", "silent", "fix");
        let loading = Finding {
            kind: FindingKind::EngineNotServing,
            ..finding("b", "silent", "fix")
        };
        let findings = [down, loading];

        assert_eq!(summarize(&findings), findings);
    }

    #[test]
    fn few_findings_are_merged_only_if_nothing_is_lost() {
        let equal = [finding("a", "down", "fix"), finding("b", "down", "fix")];
        let different = [finding("a", "down", "fix"), finding("b", "slow", "fix")];

        assert_eq!(summarize(&equal), [finding("a, b", "down", "fix")]);
        assert_eq!(summarize(&different), different);

        let of_one_subject = ["1", "2", "3", "4"].map(|seen| finding("pool", seen, "fix"));
        assert_eq!(summarize(&of_one_subject), of_one_subject);
    }
}
