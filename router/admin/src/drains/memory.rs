//! Repairs the list of drained engines after the store was restored from a backup or emptied. A running
//! picker remembers the changes that the store has lost, keeps obeying them, and writes them to the
//! store again.
//!
//! A drain keeps its id, and the store never begins a drain that it has ended. So all pickers may write
//! their corrections at once, and none undoes what an operator has done since the restore.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use proto_model::{DrainChange, DrainId};
use tokio::time::Instant;

use super::PoolDrain;

/// How many ids of ended drains are kept.
const ENDED_MAX: usize = 4096;

/// A picker that cannot write its correction follows the store after this time, so that all pickers
/// agree again.
const CORRECTION_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct DrainMemory {
    in_force: Vec<PoolDrain>,
    /// Oldest first.
    ended: VecDeque<DrainId>,
    restores: u64,
    correction: Option<CorrectionAfterRestore>,
}

#[derive(Debug)]
struct CorrectionAfterRestore {
    /// Drains that began after the backup.
    missing: Vec<PoolDrain>,
    /// Drains that ended after the backup.
    revived: BTreeSet<DrainId>,
    since: Instant,
}

impl DrainMemory {
    /// Takes the store's drains and its number of restores, and returns the drains to obey.
    pub(super) fn correct(
        &mut self,
        mut drains: Vec<PoolDrain>,
        restores: u64,
        now: Instant,
    ) -> Vec<PoolDrain> {
        if std::mem::replace(&mut self.restores, restores) != restores && drains != self.in_force {
            tracing::warn!(
                "the store was restored or has lost its data, and has other drains than this picker \
                 knew: check `kvatlas pool`"
            );
            self.correction = Some(CorrectionAfterRestore {
                missing: self.in_force.clone(),
                revived: self.ended.iter().copied().collect(),
                since: now,
            });
        }

        self.correction
            .take_if(|correction| now - correction.since >= CORRECTION_TTL);
        if let Some(correction) = &mut self.correction {
            correction.apply(&mut drains);
        }

        if drains != self.in_force {
            self.remember(&drains);
        }
        drains
    }

    /// The change that the store still lacks.
    pub(super) fn unwritten(&self) -> Option<DrainChange> {
        let correction = self.correction.as_ref()?;
        let change = DrainChange {
            ended: correction.revived.iter().copied().collect(),
            begun: correction
                .missing
                .iter()
                .map(PoolDrain::to_record)
                .collect(),
        };
        (change != DrainChange::default()).then_some(change)
    }

    /// The store has taken the change. A drain of it that the store still lacks has ended there.
    pub(super) fn written(&mut self, change: &DrainChange) {
        let begun: BTreeSet<_> = change.begun.iter().map(|record| record.id).collect();
        if let Some(correction) = &mut self.correction {
            correction
                .missing
                .retain(|drain| !begun.contains(&drain.id));
        }
    }

    fn remember(&mut self, drains: &[PoolDrain]) {
        let current = ids(drains);
        self.ended.extend(ids(&self.in_force));
        self.ended.retain(|id| !current.contains(id));

        let excess = self.ended.len().saturating_sub(ENDED_MAX);
        self.ended.drain(..excess);
        self.in_force = drains.to_vec();
    }
}

impl CorrectionAfterRestore {
    /// Drops the part that the store agrees with, and applies the rest to the store's drains.
    fn apply(&mut self, drains: &mut Vec<PoolDrain>) {
        let stored = ids(drains);
        self.missing.retain(|drain| !stored.contains(&drain.id));
        self.revived.retain(|id| stored.contains(id));

        drains.retain(|drain| !self.revived.contains(&drain.id));
        drains.extend_from_slice(&self.missing);
    }
}

fn ids(drains: &[PoolDrain]) -> BTreeSet<DrainId> {
    drains.iter().map(|drain| drain.id).collect()
}

#[cfg(test)]
mod tests {
    use proto_model::{DrainRecord, DrainedEndpoint, Timestamp};

    use super::*;

    fn drain(id: u64) -> PoolDrain {
        let record = DrainRecord {
            id: DrainId(id),
            began_at: Timestamp(5),
            cluster: String::new(),
            pool: "default/pool".to_owned(),
            endpoint: DrainedEndpoint {
                url: format!("http://10.0.0.{id}:8000"),
                listed_by: "pool".to_owned(),
                ..DrainedEndpoint::default()
            },
        };
        PoolDrain::from_record(record).expect("readable")
    }

    fn obeyed(memory: &mut DrainMemory, stored: &[u64], restores: u64, now: Instant) -> Vec<u64> {
        let stored = stored.iter().copied().map(drain).collect();
        let drains = memory.correct(stored, restores, now);
        ids(&drains).iter().map(|id| id.0).collect()
    }

    /// Drain 1 has ended after the backup, and drain 2 has begun.
    fn restored(now: Instant) -> DrainMemory {
        let mut memory = DrainMemory::default();
        obeyed(&mut memory, &[1], 0, now);
        obeyed(&mut memory, &[2], 0, now);
        assert_eq!(memory.unwritten(), None);

        assert_eq!(obeyed(&mut memory, &[1], 1, now), [2]);
        memory
    }

    #[test]
    fn store_restore_reapplies_later_drain_changes_and_keeps_unknown_drains() {
        let now = Instant::now();
        let mut memory = restored(now);
        assert_eq!(obeyed(&mut memory, &[1, 3], 1, now), [2, 3]);

        let change = memory.unwritten().expect("a correction");
        assert_eq!(change.ended, [DrainId(1)]);
        assert_eq!(change.begun, [drain(2).to_record()]);

        // Another picker has written the same change, and an operator then ends the drain.
        assert_eq!(obeyed(&mut memory, &[2, 3], 1, now), [2, 3]);
        assert_eq!(obeyed(&mut memory, &[3], 1, now), [3]);
        assert_eq!(memory.unwritten(), None);
    }

    #[test]
    fn drain_counts_as_ended_if_the_store_lacks_it_after_a_correction() {
        let now = Instant::now();
        let mut memory = restored(now);

        let change = memory.unwritten().expect("a correction");
        memory.written(&change);
        assert!(obeyed(&mut memory, &[], 1, now).is_empty());
    }

    #[test]
    fn unwritten_drain_correction_expires_after_its_ttl() {
        let now = Instant::now();
        let mut memory = restored(now);
        assert_eq!(obeyed(&mut memory, &[1], 1, now + CORRECTION_TTL), [1]);
    }

    /// A failover of Redis can lose a drain until its writer appends it again.
    #[test]
    fn a_drain_that_returns_without_a_restore_has_not_ended() {
        let now = Instant::now();
        let mut memory = DrainMemory::default();
        for stored in [&[1][..], &[], &[1]] {
            assert_eq!(obeyed(&mut memory, stored, 0, now), stored);
        }
        assert_eq!(obeyed(&mut memory, &[1, 2], 1, now), [1, 2]);
    }
}
