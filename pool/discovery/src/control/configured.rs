//! The endpoints and peers that the settings name.

use std::collections::BTreeMap;

use futures::future::BoxFuture;

use super::named::OperatorAddedEndpoint;
use super::{EndpointSources, PoolControl};
use crate::UnresolvedEndpoint;

impl PoolControl {
    /// Applies the difference from the last call in one step, after new host names have been looked up.
    /// What operators have added, drained or removed stays so, unless its own entry has changed.
    pub fn configure(&self, endpoints: Vec<UnresolvedEndpoint>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let with_url = |endpoint: UnresolvedEndpoint| (endpoint.url().to_string(), endpoint);
            let wanted: BTreeMap<_, _> = endpoints.into_iter().map(with_url).collect();

            let added = self.shared.state().newly_configured(&wanted);
            let lookups = self.shared.look_up(added).await;

            self.shared.change(|state| {
                for url in state.configured.keys() {
                    if !wanted.contains_key(url) && !state.in_lists.contains(url) {
                        state.named.remove(url);
                    }
                }

                for (endpoint, found) in lookups {
                    let url = endpoint.url().to_string();
                    let mut entry = OperatorAddedEndpoint::new(endpoint, Vec::new());
                    entry.record_lookup(found);
                    state.named.insert(url, entry);
                }
                state.configured = wanted;
            });
        })
    }
}

impl EndpointSources {
    fn newly_configured(
        &self,
        wanted: &BTreeMap<String, UnresolvedEndpoint>,
    ) -> Vec<UnresolvedEndpoint> {
        let mut added = Vec::new();
        for (url, endpoint) in wanted {
            let entry = self.named.get(url);
            let is_listed =
                entry.is_some_and(|entry| entry.endpoint == *endpoint && entry.lease.is_none());
            if !is_listed && self.configured.get(url) != Some(endpoint) {
                added.push(endpoint.clone());
            }
        }
        added
    }
}
