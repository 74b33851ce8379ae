//! The engines as scorers name them, written once for each change of the pool.

use std::sync::Arc;

use arc_swap::ArcSwap;
use hashbrown::HashMap;
use proto_api::{Candidate, limits};
use router_monitor::{Engine, EngineId, Roster};

use crate::Decider;

#[derive(Default)]
pub(crate) struct Candidates(ArcSwap<(Arc<Roster>, HashMap<EngineId, Candidate>)>);

impl Decider {
    /// The names of engines, or none if they exceed the limit of a score request. The
    /// scorer then lists every endpoint with a match, and the picker ignores the ineligible ones.
    pub(crate) fn names(&self, engines: [&[&Arc<Engine>]; 2]) -> Vec<Candidate> {
        if engines[0].len() + engines[1].len() > limits::CANDIDATES {
            return Vec::new();
        }
        let (roster, cluster) = (&self.engines.current(), self.settings.cluster.as_ref());
        let mut known = self.candidates.0.load_full();
        if !Arc::ptr_eq(&known.0, roster) {
            let prefix = cluster.map_or_else(String::new, |cluster| format!("{cluster}/"));
            let name = |it: &Arc<Engine>| Some((it.id, format!("{prefix}{it}").parse().ok()?));
            known = Arc::new((Arc::clone(roster), roster.all().filter_map(name).collect()));
            self.candidates.0.store(Arc::clone(&known));
        }
        let engines = engines.into_iter().flatten();
        engines
            .filter_map(|it| known.1.get(&it.id).cloned())
            .collect()
    }
}
