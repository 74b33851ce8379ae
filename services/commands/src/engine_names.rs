//! Puts the names of engines in place of their addresses, as the dashboard does.

use std::collections::HashMap;

use pool_monitor::PoolListing;
use proto_api::v1::Decision;

use crate::cli::ConnectionArgs;

/// By address.
pub(crate) struct EngineNames(HashMap<String, String>);

impl EngineNames {
    /// The names in the pools of all pickers. `None` if the process does not list them.
    pub(crate) async fn fetch(ask: &ConnectionArgs) -> Option<Self> {
        let url = format!("{}/v1/pools", ask.http_url());
        let (_status, text) = ask.get(&url).await.ok()?;
        let pools: PoolListing = serde_json::from_str(&text).ok()?;

        let engines: Vec<_> = pools
            .distinct_endpoints()
            .map(|engine| (engine.address.to_string(), engine.name.as_str()))
            .collect();
        Some(Self::of(&engines))
    }

    /// Takes each engine's address and name. Engines that share either of them keep their addresses.
    fn of(engines: &[(String, &str)]) -> Self {
        let mut uses = HashMap::<&str, usize>::new();
        for (address, name) in engines {
            *uses.entry(address).or_default() += 1;
            *uses.entry(name).or_default() += 1;
        }

        let mut names = HashMap::new();
        for (address, name) in engines {
            if uses[address.as_str()] == 1 && uses[name] == 1 {
                names.insert(address.clone(), (*name).to_owned());
            }
        }
        Self(names)
    }

    pub(crate) fn apply_to(&self, decision: &mut Decision) {
        let candidates = decision
            .endpoints
            .iter_mut()
            .map(|endpoint| &mut endpoint.address);
        let kv_sources = decision.prefill.iter_mut().chain(&mut decision.source);
        let served_by = decision.result.as_mut().map(|result| &mut result.served_by);

        for address in candidates.chain(kv_sources).chain(served_by) {
            if let Some(name) = self.0.get(address) {
                address.clone_from(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{ConsideredEndpoint, DecisionResult};

    use super::*;

    fn decision_with(engine: &str) -> Decision {
        Decision {
            endpoints: vec![ConsideredEndpoint {
                address: engine.to_owned(),
                ..ConsideredEndpoint::default()
            }],
            prefill: Some(engine.to_owned()),
            source: Some(engine.to_owned()),
            result: Some(DecisionResult {
                served_by: engine.to_owned(),
                ..DecisionResult::default()
            }),
            ..Decision::default()
        }
    }

    #[test]
    fn engine_name_replaces_its_address_unless_ambiguous() {
        let engines = [
            ("10.0.0.1:80", "engine-1"),
            ("10.0.0.2:80", "in-eu"),
            ("10.0.0.2:80", "in-us"),
            ("10.0.0.3:80", "twin"),
            ("10.0.0.4:80", "twin"),
        ];
        let names = EngineNames::of(&engines.map(|(address, name)| (address.to_owned(), name)));

        for (address, shown) in [
            ("10.0.0.1:80", "engine-1"),
            ("10.0.0.2:80", "10.0.0.2:80"),
            ("10.0.0.3:80", "10.0.0.3:80"),
            ("10.0.0.9:80", "10.0.0.9:80"),
        ] {
            let mut decision = decision_with(address);
            names.apply_to(&mut decision);
            assert_eq!(decision, decision_with(shown));
        }
    }
}
