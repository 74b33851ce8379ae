//! I8: once a scorer has shown an incarnation of an engine, it never scores an earlier one.
//!
//! Prompts that are unique to an incarnation reveal which one an answer counts. Two rules are
//! checked. One scorer process never goes back to an earlier incarnation. A scorer at revision r
//! shows no earlier incarnation than any scorer showed before r.

use std::sync::Arc;

use parking_lot::Mutex;

/// The incarnations that any scorer has shown. Clones share the data.
#[derive(Clone)]
pub(crate) struct ObservedIncarnations {
    /// Per engine.
    shown: Arc<Mutex<Vec<Shown>>>,
}

/// Revisions, each with the incarnation that had been shown before it, in rising order.
type Shown = Vec<(u64, u32)>;

/// What one scorer process has shown.
pub(crate) struct IncarnationsShownByScorer {
    all: ObservedIncarnations,
    /// Per engine: the newest incarnation, and the revision of that answer.
    newest: Vec<(u32, u64)>,
}

impl ObservedIncarnations {
    pub(crate) fn new(engines: usize) -> Self {
        Self {
            shown: Arc::new(Mutex::new(vec![Vec::new(); engines])),
        }
    }

    pub(crate) fn process(&self) -> IncarnationsShownByScorer {
        let engines = self.shown.lock().len();
        IncarnationsShownByScorer {
            all: self.clone(),
            newest: vec![(0, 0); engines],
        }
    }
}

impl IncarnationsShownByScorer {
    /// Records an answer at `revision` that scored this incarnation. Returns the violation, if any.
    pub(crate) fn scored(
        &mut self,
        engine: usize,
        incarnation: u32,
        revision: u64,
    ) -> Option<String> {
        let (newest, _) = self.newest[engine];
        if incarnation < newest {
            return Some(format!(
                "a block of incarnation {incarnation} of engine {engine} is scored, \
                 after the same process had shown incarnation {newest}"
            ));
        }
        if incarnation > newest {
            self.newest[engine] = (incarnation, revision);
        }
        let shown = self.all.shown.lock();
        let later = shown[engine]
            .iter()
            .rev()
            .find(|(at, other)| *at <= revision && *other > incarnation);
        later.map(|(at, other)| {
            format!(
                "a block of incarnation {incarnation} of engine {engine} is scored at revision {revision}, \
                 after incarnation {other} had been shown before revision {at}"
            )
        })
    }

    /// Records that the process reported `revision`. An answer may be newer than the revision that
    /// it reports, but not newer than the next higher one reported.
    pub(crate) fn reported(&mut self, revision: u64) {
        for (engine, (incarnation, seen)) in self.newest.iter().enumerate() {
            if *incarnation == 0 || *seen >= revision {
                continue;
            }
            let mut shown = self.all.shown.lock();
            let known = &mut shown[engine];
            if known.iter().all(|(_, other)| other < incarnation) {
                known.push((revision, *incarnation));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_from_an_earlier_engine_incarnation_is_a_violation() {
        let mut process = ObservedIncarnations::new(1).process();
        assert_eq!(process.scored(0, 1, 10), None);
        assert_eq!(process.scored(0, 2, 10), None);
        assert!(process.scored(0, 1, 10).is_some());
        assert_eq!(process.scored(0, 2, 11), None);
    }

    #[test]
    fn incarnations_are_compared_across_scorers_by_revision() {
        let incarnations = ObservedIncarnations::new(1);
        let (mut ahead, mut behind) = (incarnations.process(), incarnations.process());
        assert_eq!(ahead.scored(0, 2, 10), None);
        ahead.reported(10);
        assert_eq!(behind.scored(0, 1, 10), None);
        ahead.reported(12);
        assert_eq!(behind.scored(0, 1, 11), None);
        assert!(behind.scored(0, 1, 12).is_some());
    }
}
