//! The metrics `kvatlas_epp_peer_*` about other clusters.

use std::sync::Arc;

use common_server::metrics::{Scrape, ScrapedMetric};
use pool_monitor::{Engine, Peer, PoolSnapshot};

/// A counter is the sum over a peer's gateways, and a gauge is their maximum.
pub(super) fn read(scrape: &mut Scrape, snapshot: &PoolSnapshot) {
    // The pool snapshot has a record for each address of a peer, and all of them have the peer's name.
    let mut gateways: Vec<&Engine> = snapshot.peers.iter().map(Arc::as_ref).collect();
    gateways.sort_by_key(|gateway| &gateway.endpoint.name);
    let peers = || gateways.chunk_by(|a, b| a.endpoint.name == b.endpoint.name);

    let requests = scrape.counters(
        "kvatlas_epp_peer_requests",
        "Requests sent to a peer cluster",
    );
    for of_peer in peers() {
        let counts = of_peer
            .iter()
            .filter_map(|gateway| Some(gateway.peer()?.requests()));
        requests.add(&[("peer", &of_peer[0].endpoint.name)], counts.sum::<u64>());
    }

    let by_peer = |metric: &mut ScrapedMetric, value: fn(&Engine, &Peer) -> Option<f64>| {
        for of_peer in peers() {
            let values = of_peer
                .iter()
                .filter_map(|gateway| value(gateway, gateway.peer()?));
            metric.add(
                &[("peer", &of_peer[0].endpoint.name)],
                values.reduce(f64::max),
            );
        }
    };
    by_peer(
        scrape.gauges(
            "kvatlas_epp_peer_ranks",
            "Data-parallel ranks of a peer cluster that accept requests; 0 while it is \
               unreachable",
        ),
        |gateway, _| Some(gateway.mean_load("").map_or(0.0, |mean| mean.ranks.into())),
    );
    by_peer(
        scrape.gauges(
            "kvatlas_epp_peer_queue_size",
            "Mean number of waiting requests per rank of a peer cluster",
        ),
        |gateway, _| Some(gateway.mean_load("")?.waiting.into()),
    );
    by_peer(
        scrape.gauges(
            "kvatlas_epp_peer_round_trip_seconds",
            "Round-trip time to a peer cluster",
        ),
        |_, peer| Some(peer.round_trip()?.as_secs_f64()),
    );

    scrape.omit_empty();
}
