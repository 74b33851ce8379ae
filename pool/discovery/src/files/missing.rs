//! Tracks missing files. A file may vanish because it is being moved or was removed by mistake, so
//! its last content stays in use for a grace period. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::read::FileContent;

/// Which of the applied files are missing, and since when.
#[derive(Debug)]
pub(super) struct MissingTracker {
    grace: Duration,
    since: BTreeMap<PathBuf, Instant>,
    /// When the next grace period ends.
    next_expiry: Option<Instant>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MissingFiles {
    /// Files within their grace period, with their last content.
    pub(super) kept: Vec<FileContent>,
    /// Files whose grace period is over.
    pub(super) expired: Vec<PathBuf>,
}

impl MissingTracker {
    pub(super) fn new(grace: Duration) -> Self {
        Self {
            grace,
            since: BTreeMap::new(),
            next_expiry: None,
        }
    }

    /// Compares the last applied files with the present ones.
    pub(super) fn update(
        &mut self,
        now: Instant,
        applied: &[FileContent],
        present: &[FileContent],
    ) -> MissingFiles {
        let present: BTreeSet<&Path> = present.iter().map(|file| file.path.as_path()).collect();
        let mut gone = MissingFiles::default();
        let mut since = BTreeMap::new();
        self.next_expiry = None;

        for file in applied {
            if present.contains(file.path.as_path()) {
                continue;
            }
            let missing_since = self.since.get(&file.path).copied().unwrap_or(now);
            since.insert(file.path.clone(), missing_since);

            let end = missing_since + self.grace;
            if end <= now {
                gone.expired.push(file.path.clone());
            } else {
                gone.kept.push(file.clone());
                self.next_expiry = Some(self.next_expiry.map_or(end, |next| next.min(end)));
            }
        }

        self.since = since;
        gone
    }

    /// Whether the grace period of a kept file has ended.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_expiry.is_some_and(|next| next <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::super::read::FileVersionStamp;
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    fn file(path: &str) -> FileContent {
        FileContent {
            path: PathBuf::from(path),
            bytes: path.as_bytes().into(),
            stamp: FileVersionStamp {
                file: 1,
                modified: None,
            },
        }
    }

    #[test]
    fn a_missing_file_is_kept_for_the_grace_period_and_then_given_up() {
        let start = Instant::now();
        let mut missing = MissingTracker::new(GRACE);
        let applied = [file("a"), file("b")];

        assert_eq!(
            missing.update(start, &applied, &applied),
            MissingFiles::default()
        );
        assert!(!missing.is_due(start + GRACE));

        let present = [file("b")];
        assert_eq!(missing.update(start, &applied, &present).kept, [file("a")]);
        assert!(!missing.is_due(start + GRACE / 2));
        assert!(missing.is_due(start + GRACE));

        let gone = missing.update(start + GRACE, &applied, &present);
        assert!(gone.kept.is_empty());
        assert_eq!(gone.expired, [PathBuf::from("a")]);
        assert!(!missing.is_due(start + GRACE * 2), "told once");
    }

    #[test]
    fn a_file_that_comes_back_is_not_missing() {
        let start = Instant::now();
        let mut missing = MissingTracker::new(GRACE);
        let applied = [file("a")];
        missing.update(start, &applied, &[]);
        missing.update(start + GRACE / 2, &applied, &applied);
        assert!(!missing.is_due(start + GRACE));
        let gone = missing.update(start + GRACE, &applied, &[]);
        assert_eq!(gone.kept, [file("a")]);
    }
}
