//! A peer has a record for each of its addresses, because each can fail alone. In a decision they are one
//! candidate, which goes by the id of one of them.

use std::sync::Arc;

use crate::{Engine, EngineId, PoolSnapshot};

impl Engine {
    /// The id under which requests and prefixes are remembered. All addresses of a peer have the same, and
    /// an engine of this cluster has its own.
    #[must_use]
    pub fn candidate_id(&self) -> EngineId {
        let shared = self.peer().and_then(|peer| *peer.candidate_id.lock());
        shared.unwrap_or(self.id)
    }

    fn set_candidate_id(&self, id: EngineId) {
        if let Some(peer) = self.peer() {
            *peer.candidate_id.lock() = Some(id);
        }
    }
}

impl PoolSnapshot {
    /// A new peer goes by its lowest address, so that pickers record their routes under one name. It keeps
    /// that id while its addresses change, unless another record needs the id.
    pub(crate) fn assign_candidate_ids(&self, before: &Self) {
        let mut peers = Vec::from_iter(&self.peers);
        peers.sort_by_key(|&peer| (&peer.endpoint.name, peer.id.address));

        for addresses in peers.chunk_by(|a, b| a.endpoint.name == b.endpoint.name) {
            let lowest = addresses[0];
            let is_same_peer = |other: &&Arc<Engine>| {
                other.peer().is_some() && other.endpoint.name == lowest.endpoint.name
            };
            let is_free = |id: &EngineId| self.get(*id).is_none_or(|own| addresses.contains(&own));

            let known = before
                .peers
                .iter()
                .chain(&before.drained)
                .find(is_same_peer);
            let kept_id = known.map(|known| known.candidate_id()).filter(is_free);
            for address in addresses {
                address.set_candidate_id(kept_id.unwrap_or(lowest.id));
            }

            // The drain of one address must not wait for the requests that the others go on getting.
            for drained in self.drained.iter().filter(is_same_peer) {
                drained.set_candidate_id(drained.id);
            }
        }
    }
}
