//! Records when each problem began, to tell lasting problems from the brief ones of every start and
//! rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// When each current problem was first noted.
pub(crate) struct Onsets<K>(Mutex<BTreeMap<K, Instant>>);

impl<K> Default for Onsets<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Onsets<K> {
    /// Takes all current problems, and forgets the others.
    pub(crate) fn note(&self, problems: impl Iterator<Item = K>) {
        let now = Instant::now();
        let mut onsets = self.0.lock();

        *onsets = problems
            .map(|problem| {
                let began_at = onsets.get(&problem).copied().unwrap_or(now);
                (problem, began_at)
            })
            .collect();
    }

    pub(crate) fn has_lasted(&self, problem: &K, duration: Duration) -> bool {
        let began_at = self.0.lock().get(problem).copied();
        began_at.is_some_and(|began_at| began_at.elapsed() >= duration)
    }
}
