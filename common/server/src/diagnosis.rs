//! The findings of this process, in one registry for its log, its metrics and `kvatlas doctor`.
//!
//! Each component of the process reports through its own [`Diagnoses`]. A finding is logged once when it
//! appears and once when it is resolved.

mod order;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::order::{Part, put_causes_first};
pub use self::summary::{NAMES_MAX, some_names, summarize};
use crate::metrics::{Registry, SignedGauge};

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
pub struct Diagnosis {
    pub level: Level,
    #[serde(default)]
    pub part: Part,
    /// Identifies the finding. Must not change while the problem lasts.
    pub subject: String,
    pub seen: String,
    pub expected: String,
    /// What to do.
    pub advice: String,
}

impl Diagnosis {
    pub fn log(&self) {
        let Self {
            level,
            subject,
            seen,
            expected,
            advice,
            ..
        } = self;
        match level {
            Level::Warning => tracing::warn!(expected, advice, "{subject}: {seen}"),
            Level::Error => tracing::error!(expected, advice, "{subject}: {seen}"),
        }
    }
}

/// Diagnoses by the component that found them.
type ByComponent = BTreeMap<u64, Vec<Diagnosis>>;

static FINDINGS: Mutex<ByComponent> = Mutex::new(BTreeMap::new());

static COUNT: LazyLock<SignedGauge> = LazyLock::new(SignedGauge::default);

/// The findings that are not in [`FINDINGS`], as of the last [`count_in_all`].
static UNREGISTERED: AtomicUsize = AtomicUsize::new(0);

pub fn register(registry: &mut Registry) {
    registry.declare_as(
        "kvatlas_process_findings",
        "Findings of kvatlas doctor: of the whole cluster if this process has a scorer, otherwise \
         of this process",
        COUNT.clone(),
    );
}

/// Tells the gauge how many findings an examination's summary has, with those of this registry.
pub fn count_in_all(findings: usize) {
    let by_component = FINDINGS.lock();
    let registered = summarize(&by_subject(&by_component)).len();
    UNREGISTERED.store(findings.saturating_sub(registered), Ordering::Relaxed);
    set_gauge(registered);
}

fn set_gauge(registered: usize) {
    let findings = registered + UNREGISTERED.load(Ordering::Relaxed);
    COUNT.set(i64::try_from(findings).unwrap_or(i64::MAX));
}

/// The current findings of all components.
#[must_use]
pub fn current() -> Vec<Diagnosis> {
    by_subject(&FINDINGS.lock())
}

/// Keeps one finding per subject: several ports may report the same broken file.
fn by_subject(found: &ByComponent) -> Vec<Diagnosis> {
    let mut listed = BTreeSet::new();
    found
        .values()
        .flatten()
        .filter(|diagnosis| listed.insert(&diagnosis.subject))
        .cloned()
        .collect()
}

/// The findings of one component of this process. Dropping it withdraws them.
#[derive(Debug)]
pub struct Diagnoses {
    component: u64,
    has_findings: AtomicBool,
}

impl Default for Diagnoses {
    fn default() -> Self {
        static COMPONENTS: AtomicU64 = AtomicU64::new(0);
        Self {
            component: COMPONENTS.fetch_add(1, Ordering::Relaxed),
            has_findings: AtomicBool::new(false),
        }
    }
}

impl Diagnoses {
    /// Replaces this component's findings.
    pub fn set(&self, found: Vec<Diagnosis>) {
        let (new, mended) = self.replace(found);

        for diagnosis in new {
            diagnosis.log();
        }

        for subject in mended {
            tracing::info!("{subject}: mended");
        }
    }

    /// Withdraws this component's findings. Takes no lock if there are none.
    pub fn clear(&self) {
        if self.has_findings.load(Ordering::Relaxed) {
            self.set(Vec::new());
        }
    }

    /// Returns the findings that are new to the process or changed their level, and the subjects
    /// that no component reports any more.
    fn replace(&self, found: Vec<Diagnosis>) -> (Vec<Diagnosis>, Vec<String>) {
        self.has_findings
            .store(!found.is_empty(), Ordering::Relaxed);

        let mut by_component = FINDINGS.lock();
        let before = by_subject(&by_component);
        if found.is_empty() {
            by_component.remove(&self.component);
        } else {
            by_component.insert(self.component, found);
        }
        let after = by_subject(&by_component);
        set_gauge(summarize(&after).len());
        drop(by_component);

        let mended = before
            .iter()
            .filter(|old| after.iter().all(|current| current.subject != old.subject))
            .map(|old| old.subject.clone())
            .collect();

        let was_known = |current: &Diagnosis| {
            before
                .iter()
                .any(|old| old.subject == current.subject && old.level == current.level)
        };
        let new = after
            .into_iter()
            .filter(|current| !was_known(current))
            .collect();

        (new, mended)
    }
}

impl Drop for Diagnoses {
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

    fn wrong(subject: &str, level: Level) -> Diagnosis {
        Diagnosis {
            level,
            part: Part::Processes,
            subject: subject.to_owned(),
            seen: "smoke".to_owned(),
            expected: "none".to_owned(),
            advice: "open a window".to_owned(),
        }
    }

    #[test]
    fn diagnosis_from_two_sources_is_raised_once_and_resolved_once() {
        let [one, other] = [Diagnoses::default(), Diagnoses::default()];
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

        assert_eq!(other.replace(vec![]), (vec![], vec!["kitchen".to_owned()]));
        assert!(!is_listed());
    }

    #[test]
    fn diagnosis_is_raised_again_on_higher_level_but_not_on_new_text() {
        let cellar = Diagnoses::default();
        cellar.set(vec![wrong("cellar", Level::Warning)]);

        let more = Diagnosis {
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
