//! The findings of this process, in one registry for its log, its metrics and `kvatlas doctor`.
//!
//! Each component of the process reports through its own [`FindingReporter`]. A finding is
//! logged once when it appears and once when it is resolved.

mod json;
mod kind;
mod order;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::json::FindingJson;
pub use self::kind::FindingKind;
pub use self::order::{Part, put_causes_first};
pub use self::summary::{NAMES_MAX, some_names, summarize, text_of_first};
use crate::metrics::Registry;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Answers may be incomplete, or soon will be.
    Warning,
    /// Answers are wrong or missing.
    Error,
}

/// One thing that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "FindingJson", into = "FindingJson")]
pub struct Finding {
    pub level: Level,
    pub kind: FindingKind,
    /// Identifies the finding among those of its kind. Must not change while the problem lasts.
    pub subject: String,
    pub seen: String,
    pub expected: String,
    /// What to do. The JSON and the log call it `advice`.
    pub fix: String,
}

impl Finding {
    #[must_use]
    pub fn id(&self) -> (FindingKind, &str) {
        (self.kind, &self.subject)
    }

    /// Whether two processes that report these findings about one subject mean the same problem. What
    /// they have seen may differ, as in a count, an age or the error of a connection.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        if self.level != other.level || self.kind.part() != other.kind.part() {
            return false;
        }

        // One kind and one fix stand for any cause here, so a different text must stay visible.
        let is_generic = |kind| {
            matches!(
                kind,
                FindingKind::NotReady | FindingKind::PoolUnreadable | FindingKind::Unknown(_)
            )
        };
        if is_generic(self.kind) || is_generic(other.kind) {
            return self.seen == other.seen;
        }
        self.kind == other.kind && self.fix == other.fix
    }

    pub fn log(&self) {
        let Self {
            level,
            kind,
            subject,
            seen,
            expected,
            fix: advice,
        } = self;
        let kind = kind.name();
        match level {
            Level::Warning => tracing::warn!(kind, expected, advice, "{subject}: {seen}"),
            Level::Error => tracing::error!(kind, expected, advice, "{subject}: {seen}"),
        }
    }

    pub fn log_resolved(&self) {
        tracing::info!(kind = self.kind.name(), "{}: resolved", self.subject);
    }
}

/// Findings by the component that found them.
type ByComponent = BTreeMap<u64, Vec<Finding>>;

/// The number of merged findings by the name of their kind. No number is 0.
type CountsByKind = BTreeMap<&'static str, usize>;

static FINDINGS: Mutex<ByComponent> = Mutex::new(BTreeMap::new());

/// The findings that are not in [`FINDINGS`], as of the last [`count_in_all`].
static UNREGISTERED: Mutex<CountsByKind> = Mutex::new(BTreeMap::new());

/// The total is the sum of the kinds in every scrape.
pub fn register(registry: &mut Registry) {
    registry.collect(|scrape| {
        let mut counts = count_by_kind(&current());
        for (kind, count) in UNREGISTERED.lock().iter() {
            *counts.entry(kind).or_default() += count;
        }

        scrape.gauge(
            "kvatlas_process_findings",
            "Findings of kvatlas doctor: of the whole cluster if this process has a scorer, otherwise \
             of this process",
            counts.values().sum::<usize>(),
        );
        let by_kind = scrape.gauges(
            "kvatlas_process_findings_by_kind",
            "The same findings by their kind. A kind without findings has no series",
        );
        for (kind, count) in counts {
            by_kind.add(&[("kind", kind)], count);
        }
    });
}

/// Tells the gauges all findings of an examination, which include those of this registry.
pub fn count_in_all(findings: &[Finding]) {
    let registered = count_by_kind(&current());

    let mut counts = count_by_kind(findings);
    counts.retain(|kind, count| {
        *count = count.saturating_sub(registered.get(kind).copied().unwrap_or(0));
        *count > 0
    });
    *UNREGISTERED.lock() = counts;
}

fn count_by_kind(findings: &[Finding]) -> CountsByKind {
    let mut counts = CountsByKind::new();
    for finding in summarize(findings) {
        *counts.entry(finding.kind.as_str()).or_default() += 1;
    }
    counts
}

/// The current findings of all components.
#[must_use]
pub fn current() -> Vec<Finding> {
    distinct(&FINDINGS.lock())
}

/// Keeps one finding per kind and subject: several ports may report the same broken file.
fn distinct(found: &ByComponent) -> Vec<Finding> {
    let mut listed = BTreeSet::new();
    found
        .values()
        .flatten()
        .filter(|finding| listed.insert(finding.id()))
        .cloned()
        .collect()
}

/// The findings of one component of this process. Dropping it withdraws them.
#[derive(Debug)]
pub struct FindingReporter {
    component: u64,
    has_findings: AtomicBool,
}

impl Default for FindingReporter {
    fn default() -> Self {
        static COMPONENTS: AtomicU64 = AtomicU64::new(0);
        Self {
            component: COMPONENTS.fetch_add(1, Ordering::Relaxed),
            has_findings: AtomicBool::new(false),
        }
    }
}

impl FindingReporter {
    /// Replaces this component's findings.
    pub fn set(&self, found: Vec<Finding>) {
        let (new, resolved) = self.replace(found);

        for finding in new {
            finding.log();
        }

        for finding in resolved {
            finding.log_resolved();
        }
    }

    /// Withdraws this component's findings. Takes no lock if there are none.
    pub fn clear(&self) {
        if self.has_findings.load(Ordering::Relaxed) {
            self.set(Vec::new());
        }
    }

    /// Returns the findings that are new to the process or changed their level, and those
    /// that no component reports any more.
    fn replace(&self, found: Vec<Finding>) -> (Vec<Finding>, Vec<Finding>) {
        self.has_findings
            .store(!found.is_empty(), Ordering::Relaxed);

        let mut by_component = FINDINGS.lock();
        let before = distinct(&by_component);
        if found.is_empty() {
            by_component.remove(&self.component);
        } else {
            by_component.insert(self.component, found);
        }
        let after = distinct(&by_component);
        drop(by_component);

        let resolved = before
            .iter()
            .filter(|old| after.iter().all(|current| current.id() != old.id()))
            .cloned()
            .collect();

        let was_known = |current: &Finding| {
            before
                .iter()
                .any(|old| old.id() == current.id() && old.level == current.level)
        };
        let new = after
            .into_iter()
            .filter(|current| !was_known(current))
            .collect();

        (new, resolved)
    }
}

impl Drop for FindingReporter {
    fn drop(&mut self) {
        if self.has_findings.load(Ordering::Relaxed) {
            self.replace(Vec::new());
        }
    }
}

/// Formats an error with its chain of causes.
#[must_use]
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        // Some errors repeat their cause.
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn wrong(subject: &str, level: Level) -> Finding {
        Finding {
            level,
            kind: FindingKind::MemoryLimit,
            subject: subject.to_owned(),
            seen: "smoke".to_owned(),
            expected: "none".to_owned(),
            fix: "open a window".to_owned(),
        }
    }

    #[test]
    fn finding_from_two_sources_is_raised_once_and_resolved_once() {
        let [one, other] = [FindingReporter::default(), FindingReporter::default()];
        let smoke = wrong("kitchen", Level::Warning);
        let nothing = (vec![], vec![]);
        let is_listed = || current().contains(&smoke);

        assert_eq!(
            one.replace(vec![smoke.clone()]),
            (vec![smoke.clone()], vec![])
        );
        assert_eq!(other.replace(vec![smoke.clone()]), nothing);

        assert_eq!(one.replace(vec![]), nothing);
        assert!(is_listed());

        assert_eq!(other.replace(vec![]), (vec![], vec![smoke.clone()]));
        assert!(!is_listed());
    }

    #[test]
    fn finding_is_raised_again_on_higher_level_but_not_on_new_text() {
        let cellar = FindingReporter::default();
        cellar.set(vec![wrong("cellar", Level::Warning)]);

        let more = Finding {
            seen: "more smoke".to_owned(),
            ..wrong("cellar", Level::Warning)
        };
        assert_eq!(cellar.replace(vec![more.clone()]), (vec![], vec![]));
        assert!(current().contains(&more));

        let fire = wrong("cellar", Level::Error);
        assert_eq!(cellar.replace(vec![fire.clone()]), (vec![fire], vec![]));

        drop(cellar);
        assert!(current().iter().all(|found| found.subject != "cellar"));
    }

    #[test]
    fn findings_of_two_kinds_about_one_subject_are_both_listed() {
        let attic = FindingReporter::default();
        let memory = wrong("attic", Level::Warning);
        let cpu = Finding {
            kind: FindingKind::CpuLimit,
            ..memory.clone()
        };
        attic.set(vec![memory.clone()]);

        let both = vec![memory.clone(), cpu.clone()];
        assert_eq!(attic.replace(both), (vec![cpu.clone()], vec![]));
        assert_eq!(attic.replace(vec![cpu]), (vec![], vec![memory]));
    }

    #[test]
    fn error_chain_omits_repeated_causes() {
        #[derive(Debug, thiserror::Error)]
        #[error("no connection")]
        struct Outer(#[source] io::Error);

        let error = Outer(io::Error::other("refused"));
        assert_eq!(with_causes(&error), "no connection: refused");
        let error = Outer(io::Error::other("no connection"));
        assert_eq!(with_causes(&error), "no connection");
    }
}
