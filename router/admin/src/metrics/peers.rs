//! The metrics `kvatlas_epp_peer_*` about other clusters.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use router_monitor::{Engine, Engines, Peer};

struct PeerMetric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    /// The value at one of the peer's gateways.
    value: fn(&Engine, &Peer) -> Option<f64>,
}

const PEER_METRICS: [PeerMetric; 4] = [
    PeerMetric {
        name: "kvatlas_epp_peer_requests",
        help: "Requests sent to a peer cluster",
        kind: MetricType::Counter,
        value: |_, peer| Some(peer.requests() as f64),
    },
    PeerMetric {
        name: "kvatlas_epp_peer_ranks",
        help: "Data-parallel ranks of a peer cluster that accept requests; 0 while it is \
               unreachable",
        kind: MetricType::Gauge,
        value: |gateway, _| Some(gateway.mean_load("").map_or(0.0, |mean| mean.ranks.into())),
    },
    PeerMetric {
        name: "kvatlas_epp_peer_queue_size",
        help: "Mean number of waiting requests per rank of a peer cluster",
        kind: MetricType::Gauge,
        value: |gateway, _| Some(gateway.mean_load("")?.waiting.into()),
    },
    PeerMetric {
        name: "kvatlas_epp_peer_round_trip_seconds",
        help: "Round-trip time to a peer cluster",
        kind: MetricType::Gauge,
        value: |_, peer| Some(peer.round_trip()?.as_secs_f64()),
    },
];

pub(super) struct PeerCollector(pub(super) Arc<Engines>);

impl fmt::Debug for PeerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerCollector").finish_non_exhaustive()
    }
}

impl Collector for PeerCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // The roster has a record for each address of a peer, and all of them have the peer's name.
        let roster = self.0.current();
        let mut gateways: Vec<&Engine> = roster.peers.iter().map(Arc::as_ref).collect();
        gateways.sort_by_key(|gateway| &gateway.endpoint.name);

        for metric in &PEER_METRICS {
            let mut values = Vec::new();
            for of_peer in gateways.chunk_by(|a, b| a.endpoint.name == b.endpoint.name) {
                if let Some(value) = metric.of_peer(of_peer) {
                    values.push((of_peer[0].endpoint.name.as_str(), value));
                }
            }
            metric.encode(&mut encoder, &values)?;
        }
        Ok(())
    }
}

impl PeerMetric {
    /// A counter is the sum over the peer's gateways, and a gauge is their maximum.
    fn of_peer(&self, gateways: &[&Engine]) -> Option<f64> {
        let values = gateways
            .iter()
            .filter_map(|gateway| (self.value)(gateway, gateway.peer()?));
        match self.kind {
            MetricType::Counter => Some(values.sum()),
            _ => values.reduce(f64::max),
        }
    }

    /// Writes a series for each peer. Without values, not even the metric's name is written.
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>, values: &[(&str, f64)]) -> fmt::Result {
        if values.is_empty() {
            return Ok(());
        }

        let mut family = encoder.encode_descriptor(self.name, self.help, None, self.kind)?;
        for &(peer, value) in values {
            let labels = [("peer", peer)];
            let mut series = family.encode_family(&labels)?;
            match self.kind {
                MetricType::Counter => ConstCounter::new(value as u64).encode(series)?,
                _ => series.encode_gauge(&value)?,
            }
        }
        Ok(())
    }
}
