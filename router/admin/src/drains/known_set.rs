//! Chooses the current list of drained engines from the copies that several scorers send. A lagging or
//! stale scorer must not undo a newer change. While no scorer is reachable, the last list stays in
//! force.

use std::time::Duration;

use proto_api::v1;
use tokio::time::Instant;

/// A scorer stops being live 5 s after it has last heard its store. So if a live scorer has an older
/// revision for longer than this, the store itself has gone back, as on an older copy of its disk.
/// A store that passes the known revision sooner cannot be told from a scorer that has caught up.
const WENT_BACK_AFTER: Duration = Duration::from_secs(10);

/// The drains of one cluster.
#[derive(Debug, Default)]
pub(super) struct LatestDrainSet {
    set: Option<v1::DrainSet>,
    /// Since when the newest live scorer has had an older revision, or other drains at the same one.
    differs_since: Option<Instant>,
    /// How often the store has gone back, or has begun another history.
    pub(super) restores: u64,
}

impl LatestDrainSet {
    /// `None` until any scorer has been heard.
    pub(super) fn drains(&self) -> Option<&[v1::DrainRecord]> {
        self.set.as_ref().map(|set| &set.drains[..])
    }

    /// Takes what the scorers that are reached say at present.
    pub(super) fn hear<'a>(&mut self, sets: impl Iterator<Item = &'a v1::DrainSet>, now: Instant) {
        let Some(best) = sets.max_by_key(|set| (set.is_live, set.revision)) else {
            self.differs_since = None;
            return;
        };

        let known = self.set.as_ref();
        let is_newer = known.is_none_or(|known| best.revision > known.revision);
        let is_older = known.is_some_and(|known| best.revision < known.revision);
        let has_other_drains = known.is_some_and(|known| known.drains != best.drains);
        let differs = best.is_live && (is_older || has_other_drains);
        self.differs_since = differs.then(|| self.differs_since.unwrap_or(now));

        let has_gone_back = self
            .differs_since
            .is_some_and(|since| now - since >= WENT_BACK_AFTER);
        if !is_newer && !has_gone_back {
            return;
        }

        // A store without a history has no drains to lose.
        let histories = known.and_then(|known| known.history).zip(best.history);
        let is_other_history =
            histories.is_some_and(|(before, after)| before != 0 && before != after);
        let has_lost_changes = !is_newer && has_other_drains;
        if has_lost_changes || is_other_history {
            self.restores += 1;
        }
        self.set = Some(best.clone());
        self.differs_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(revision: u64, is_live: bool, drains: usize) -> v1::DrainSet {
        v1::DrainSet {
            revision,
            is_live,
            history: Some(1),
            drains: vec![v1::DrainRecord::default(); drains],
        }
    }

    /// The number of known drains after each step, which has a second and the scorers' sets.
    fn counts<const N: usize>(steps: [(u64, &[v1::DrainSet]); N]) -> [usize; N] {
        let start = Instant::now();
        let mut known = LatestDrainSet::default();
        steps.map(|(second, sets)| {
            known.hear(sets.iter(), start + Duration::from_secs(second));
            known.drains().unwrap().len()
        })
    }

    #[test]
    fn known_drains_are_not_undone_by_lagging_stale_or_missing_scorers() {
        let counts = counts([
            (0, &[set(5, true, 0), set(9, true, 1)]),
            (1, &[set(5, true, 0)]),
            (6, &[set(5, false, 0)]),
            (100, &[set(5, false, 0)]),
            (200, &[]),
            (201, &[set(12, false, 2)]),
        ]);
        assert_eq!(counts, [1, 1, 1, 1, 1, 2]);
    }

    #[test]
    fn store_restore_is_detected_by_a_changed_history_not_a_missing_one() {
        let mut known = LatestDrainSet::default();
        let steps = [
            (1, Some(0)),
            (2, Some(7)),
            (3, Some(8)),
            (4, None),
            (5, Some(8)),
        ];

        let restores = steps.map(|(revision, history)| {
            let heard = v1::DrainSet {
                history,
                ..set(revision, true, 0)
            };
            known.hear([&heard].into_iter(), Instant::now());
            known.restores
        });
        assert_eq!(restores, [0, 0, 1, 1, 1]);
    }

    #[test]
    fn new_drain_applies_at_once_after_a_store_rollback_with_equal_drains() {
        let counts = counts([
            (0, &[set(900, true, 1)]),
            (1, &[set(2, true, 1)]),
            (11, &[set(3, true, 1)]),
            (12, &[set(4, true, 2)]),
        ]);
        assert_eq!(counts, [1, 1, 1, 2]);
    }

    #[test]
    fn known_drains_follow_a_store_rollback_despite_a_stuck_scorer() {
        let scorers = [set(9, false, 1), set(2, true, 0)];
        let counts = counts([
            (0, &[set(9, true, 1)]),
            (1, &scorers),
            (11, &scorers),
            (12, &scorers),
        ]);
        assert_eq!(counts, [1, 1, 0, 0]);
    }
}
