//! Refuses a `Pick` whose request only another cluster may serve. The caller sends the request itself
//! and has no API key for a peer cluster, so `Pick` returns only this cluster's engines.

use common_openai::truncated;
use pool_discovery::is_region;
use pool_monitor::AllowedClusters;
use proto_api::{Failure, FailureKind, limits};
use router_decision::{REGIONS_HEADER, Routed, model_at_peer};

use crate::{PickHandler, at_most, invalid};

const REGION_FORM: &str = "at most 63 letters, digits, '-', '_' and '.'";

/// The clusters that the field `regions` allows.
pub(crate) fn clusters_in(regions: &[String]) -> Result<AllowedClusters, Failure> {
    at_most("regions", regions.len(), limits::REGIONS)?;
    if let Some(name) = regions.iter().find(|name| !is_region(name)) {
        let name = truncated(name);
        let message = format!("{name:?} is no region's name, which has {REGION_FORM}");
        return Err(invalid("regions", message));
    }

    let mut clusters = AllowedClusters::default();
    if !regions.is_empty() {
        clusters.restrict_to_regions(regions.join(",").as_bytes());
    }
    Ok(clusters)
}

impl PickHandler {
    /// Fails unless this cluster is in each of `lists`, which are the values of [`REGIONS_HEADER`].
    pub fn check_regions_header<'a>(
        &self,
        lists: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), Failure> {
        let mut clusters = AllowedClusters::default();
        for list in lists {
            clusters.restrict_to_regions(list);
        }

        if let Some(seen) = clusters.invalid_region().map(truncated) {
            let message = format!(
                "{REGIONS_HEADER} has {seen:?}; expected are names with commas between them, as in \
                 eu,us, each of {REGION_FORM}"
            );
            return Err(invalid("regions", message));
        }
        self.check_regions(&clusters)
    }

    pub(crate) fn check_regions(&self, clusters: &AllowedClusters) -> Result<(), Failure> {
        let own_region = self.decider.engines().region();
        if clusters.allows_region(own_region) {
            return Ok(());
        }

        let regions = clusters.regions().unwrap_or_default();
        let regions = truncated(&regions);
        let own_region = own_region.unwrap_or("none, see epp.region");
        let message = format!(
            "this cluster's region ({own_region}) is not among those of the request [{regions}], and \
             Pick names no other cluster's engines: ask a picker there, or send the request to a gateway"
        );
        let kind = FailureKind::FailedPrecondition;
        Err(Failure::of_field(kind, "regions", message))
    }

    /// A name that no engine here lists may be an adapter that an engine loads. If a peer lists it, it is none.
    pub(crate) fn check_model_is_here(&self, routed: &Routed) -> Result<(), Failure> {
        let model = &routed.model;
        let chosen = &routed.endpoints[0];
        if chosen.has_model(model) != Some(false) || chosen.loads_on_demand(model) {
            return Ok(());
        }

        let snapshot = self.decider.engines().current();
        let mut peers = snapshot.peers.iter();
        let Some(peer) = peers.find(|peer| peer.lists(model) == Some(true)) else {
            return Ok(());
        };
        Err(model_at_peer(model, peer).into())
    }
}
