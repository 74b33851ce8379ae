//! Finds the engines that have left their pool or publish no KV events. The key sample for peer
//! clusters must count them differently, and the ingestors' leases do not show them.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::EngineDescription;
use proto_api::v1::Trust;

use super::described::PoolMembership;
use super::registry::Engines;
use crate::peers::SilentAndDepartedEngines;
use crate::view::IndexReadView;

impl Engines {
    pub(crate) fn pool_facts(&self) -> SilentAndDepartedEngines {
        let departed = self.departed_addresses();
        let unreported = self.unreported_blocks();
        let mut facts = SilentAndDepartedEngines::default();

        for content in IndexReadView::of(&self.replicas).contents() {
            let directory = content.directory();
            for known in directory.publishers() {
                if unreported.trust_max(known) == Trust::Suspect {
                    facts.silent.insert(Arc::clone(&known.name));
                }
            }
            for address in &departed {
                for known in directory.at_address(&address.to_string()) {
                    facts.departed.insert(Arc::clone(&known.name));
                }
            }
        }
        facts
    }

    /// The engines that have left a pool which still serves their model. If all engines of a model are
    /// missing, the processes that describe them may have died instead.
    fn departed_addresses(&self) -> Vec<SocketAddr> {
        let current = [PoolMembership::Trusted, PoolMembership::Untrusted]
            .map(|membership| self.descriptions(membership))
            .concat();
        let served: HashSet<_> = current
            .iter()
            .flat_map(|engine| model_names(engine))
            .collect();

        self.descriptions(PoolMembership::Former)
            .iter()
            .filter(|engine| model_names(engine).any(|name| served.contains(name)))
            .map(|engine| engine.location.address)
            .collect()
    }
}

fn model_names(engine: &EngineDescription) -> impl Iterator<Item = &str> {
    let models = engine.models.iter().flat_map(|list| list.base_models());
    models.map(|model| model.id.as_str())
}
