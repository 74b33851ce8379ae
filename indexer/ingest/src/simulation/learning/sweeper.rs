//! The part of a scorer that asks for sweeps, by the real rule.

use std::collections::BTreeMap;

use proto_model::{CacheFillTracker, Delta, FillSample, Medium, Publisher, PublisherStatus, Sweep};

use crate::simulation::engine::Engine;
use crate::simulation::replica::Replica;

#[derive(Default)]
pub(super) struct Sweeper(BTreeMap<Publisher, (CacheFillTracker, PublisherStatus)>);

impl Sweeper {
    /// `replica` has the deltas, which are those of one command.
    pub(super) fn follow(&mut self, deltas: &[Delta], replica: &Replica) {
        let mut evicted = [0; Medium::ALL.len()];
        let mut changed = None;
        for delta in deltas {
            match delta {
                Delta::HolderBegan { publisher, .. } => drop(self.0.remove(publisher)),
                Delta::Removed { medium, keys, .. } => {
                    evicted[*medium as usize] += keys.len() as u64
                }
                Delta::Learning { publisher, .. } => changed = Some(publisher),
                Delta::Status(status) => {
                    let fill = self.0.remove(&status.publisher).map(|(fill, _)| fill);
                    let entry = (fill.unwrap_or_default(), status.clone());
                    self.0.insert(status.publisher.clone(), entry);
                    changed = Some(&status.publisher);
                }
                _ => {}
            }
        }

        if let Some(publisher) = changed
            && let Some((fill, status)) = self.0.get_mut(publisher)
        {
            let known = &replica.publishers[publisher];
            fill.note(FillSample {
                status,
                learning: known.learning,
                listed: Medium::ALL.map(|medium| known.listed(medium).len() as u64),
                evicted,
            });
        }
    }

    pub(super) fn due(
        &self,
        publisher: &Publisher,
        engine: &Engine,
        reports_size: bool,
    ) -> Vec<Sweep> {
        let sweep = |medium| {
            let size = engine.capacity(medium) as u64;
            let (fill, _) = self.0.get(publisher)?;
            let excess = fill.excess(medium, reports_size.then_some(size))?;
            Some(Sweep {
                publisher: publisher.clone(),
                medium,
                above: excess.limit(),
            })
        };
        [Medium::Gpu, Medium::Cpu]
            .into_iter()
            .filter_map(sweep)
            .collect()
    }
}
