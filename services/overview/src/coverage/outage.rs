//! Says whether a store has lost the events of all its engines.
//!
//! An outage lasts after `ingest.forget_after` has emptied the store, which then looks like a store
//! whose engines were scaled to zero. Only a pool that was read tells the two apart.

use std::sync::Arc;

use indexer_ingest::IngestReport;
use pool_monitor::PoolListing;
use proto_api::v1::EndpointInfo;

use super::{Departures, EngineCoverage};
use crate::names::publisher_name;

pub(crate) struct OutageEvidence<'a> {
    pub(crate) index: &'a [EndpointInfo],
    pub(crate) reports: &'a [Arc<IngestReport>],
    pub(crate) pool: Option<&'a PoolListing>,
    pub(crate) coverage: &'a EngineCoverage,
    pub(crate) departures: Departures,
    /// The index has had KV events since this process started.
    pub(crate) had_events: bool,
}

impl OutageEvidence<'_> {
    /// The publishers that no ingestor hears, and that have not left their pool.
    pub(super) fn lost(&self) -> impl Iterator<Item = &EndpointInfo> {
        self.index.iter().filter(|endpoint| {
            endpoint.unheard_ms > 0 && !self.departures.contains(&publisher_name(endpoint))
        })
    }

    /// `store` is the cluster of one of several stores, or `None` for the only store.
    pub(super) fn has_outage(&self, store: Option<&str>) -> bool {
        let is_own =
            |cluster: Option<&str>| store.is_none() || cluster.is_none() || cluster == store;

        let mut endpoints = Vec::from_iter(self.index);
        endpoints.retain(|endpoint| is_own(Some(&endpoint.cluster)));
        let is_heard =
            |endpoint: &&EndpointInfo| endpoint.incarnation > 0 && endpoint.unheard_ms == 0;
        if endpoints.iter().any(is_heard) {
            return false;
        }
        if self.lost().any(|lost| is_own(Some(&lost.cluster))) {
            return true;
        }

        // An ingestor without a pool names no cluster, so it may belong to another store.
        let mut reports = Vec::from_iter(self.reports.iter().map(Arc::as_ref));
        reports.retain(|report| store.is_none() || report.cluster.as_deref() == store);

        // Pickers may write routes and never need events. A scorer that has started during the outage
        // has seen no events either, but its store is empty.
        let is_meant_for_events =
            self.pool.is_none() || reports.iter().any(|report| report.cluster.is_some());
        if !(self.had_events || (endpoints.is_empty() && is_meant_for_events)) {
            return false;
        }

        // An engine's grace would begin when the store forgets it, and interrupt the outage.
        let mut unindexed = self.coverage.unindexed.iter();
        let is_missing =
            unindexed.any(|engine| engine.is_expected() && is_own(engine.cluster.as_deref()));

        let is_explained =
            self.pool.is_some_and(has_no_engines) || reports.into_iter().any(knows_engines);
        is_missing || !is_explained
    }
}

fn has_no_engines(pool: &PoolListing) -> bool {
    pool.problems.is_empty()
        && pool
            .endpoints
            .iter()
            .all(|endpoint| endpoint.peer.is_some())
}

/// Whether an ingestor knows which engines run, or has a connection to an idle one.
fn knows_engines(report: &IngestReport) -> bool {
    let has_read_pool = report.cluster.is_some() && !report.is_pool_in_doubt;
    has_read_pool || !report.engines.is_empty() || !report.silent_hosts.is_empty()
}
