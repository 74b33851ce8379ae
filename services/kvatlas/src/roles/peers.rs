//! A scorer's part between clusters: it follows the samples of keys of its peers, and collects its
//! own for them. Both pass through gateways, so clusters need only one address of each other.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use common_engine::EngineClient;
use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use futures::FutureExt;
use futures::future::join_all;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use proto_api::v1::KeySample;
use router_discovery::{KEYS_PATH, PeerSettings};
use router_monitor::{Engine, Engines, Peer};
use scorer_server::{PeerSample, PeerSamples, Scorer};
use tokio::time::sleep;

use super::Process;
use crate::config::Config;

const INTERVAL: Duration = Duration::from_secs(1);
/// The largest sample takes 13 s at 10 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A whole sample is followed by a pause, so that whole samples take at most this much of the link.
const WHOLE_BYTES_A_SECOND: f64 = 500e3;

/// Gateways restart, so only this many failures in a row are a finding.
const FAILURES_FOUND: usize = 5;

pub(super) fn samples(config: &Config) -> PeerSamples {
    PeerSamples::new(config.peers().map(|it| (it.name.clone(), it.url.clone())))
}

/// `peers` are in the order of the scorer's samples.
pub(super) fn spawn(process: &mut Process, scorer: &Arc<Scorer>, peers: Vec<PeerSettings>) {
    let collector = Box::new(SampleCollector(Arc::clone(scorer)));
    let metrics = &process.metrics;
    metrics.register(|registry| registry.register_collector(collector));
    let scorer = Arc::clone(scorer);
    let run = async move {
        let samples = peers.iter().zip(scorer.scoring().peers.iter());
        let followed = join_all(samples.map(|(peer, sample)| follow(peer, sample)));
        tokio::join!(followed, scorer.key_sampler.run());
    };
    let run = process.roles.stop().run_until_cancelled_owned(run);
    process.roles.spawn("samples of keys", run.map(drop));
}

/// Stays with one of the peer's gateways while it answers, because positions are a scorer's own.
async fn follow(peer: &PeerSettings, sample: &PeerSample) {
    let (finding, mut after, mut failures) = (Diagnoses::default(), 0, 0);
    let mut kept = None;
    loop {
        let read = async {
            let client = match kept.take() {
                Some(client) => client,
                None => {
                    let mut clients = peer.clients().await?;
                    clients.swap_remove(failures % clients.len())
                }
            };
            let changes = read(&client, after).await?;
            kept = Some(client);
            anyhow::Ok(changes)
        };
        let mut pause = INTERVAL;
        match read.await {
            Ok(changes) => {
                sample.apply(&changes);
                (after, failures) = (changes.position, 0);
                let bytes = usize::from(changes.whole) * size_of_val(&changes.stored[..]);
                pause += Duration::from_secs_f64(bytes as f64 / WHOLE_BYTES_A_SECOND);
                finding.clear();
            }
            Err(_) if failures + 1 < FAILURES_FOUND => failures += 1,
            Err(error) => {
                failures += 1;
                finding.set(vec![unread(peer, &error)]);
            }
        }
        sleep(pause).await;
    }
}

async fn read(client: &EngineClient, after: u64) -> Result<KeySample> {
    let (client, path) = (client.clone(), format!("{KEYS_PATH}?after={after}"));
    let answer = client.with_long_answers().get(&path, TIMEOUT).await?;
    if answer.status != 200 {
        let refusal = serde_json::from_slice::<serde_json::Value>(&answer.body);
        let refusal = refusal.unwrap_or_default();
        let message = refusal["error"]["message"].as_str().unwrap_or_default();
        bail!("status {}: {message:.200}", answer.status.as_u16());
    }
    KeySample::decoded(answer.body).context("an answer that is no sample")
}

fn unread(peer: &PeerSettings, error: &anyhow::Error) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: format!("keys of peer {}", peer.name),
        seen: format!("{error:#}"),
        expected: format!("a sample at {}{KEYS_PATH}", peer.url),
        advice: "check its gateway, its scorers and the peer's key_file; until then its prefixes \
                 are known only from the requests that were sent there"
            .to_owned(),
    }
}

/// Writes a series for each peer that has a value. Without peers there is not even a name.
fn family<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help, kind): (&str, &str, MetricType),
    values: impl Iterator<Item = (&'a str, Option<f64>)>,
) -> fmt::Result {
    let values = values.filter_map(|(peer, value)| Some((peer, value?)));
    let values: Vec<_> = values.collect();
    if values.is_empty() {
        return Ok(());
    }
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for (peer, value) in values {
        let labels = [("peer", peer)];
        let mut series = family.encode_family(&labels)?;
        match kind {
            MetricType::Counter => ConstCounter::new(value as u64).encode(series)?,
            _ => series.encode_gauge(&value)?,
        }
    }
    Ok(())
}

#[derive(Debug)]
struct SampleCollector(Arc<Scorer>);

impl Collector for SampleCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name, help, of: fn((usize, Duration)) -> f64| {
            let peers = self.0.scoring().peers.iter();
            let values = peers.map(|peer| (peer.name.as_str(), peer.size_and_age().map(of)));
            family(&mut encoder, (name, help, MetricType::Gauge), values)
        };
        let help = "Keys in the sample of a peer";
        gauge("kvatlas_scorer_peer_keys", help, |(keys, _)| keys as f64)?;
        let (name, help) = ("kvatlas_scorer_peer_age_seconds", "Since it was last read");
        gauge(name, help, |(_, age)| age.as_secs_f64())
    }
}

/// A picker's view of its peers.
pub(super) struct PeerCollector(pub(super) Arc<Engines>);

impl fmt::Debug for PeerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerCollector").finish_non_exhaustive()
    }
}

type PeerValue = fn(&Engine, &Peer) -> Option<f64>;

#[rustfmt::skip]
const PEER_METRICS: [(&str, &str, MetricType, PeerValue); 4] = [
    ("kvatlas_epp_peer_requests", "Requests sent to a peer", MetricType::Counter,
        |_, peer| Some(peer.requests() as f64)),
    ("kvatlas_epp_peer_ranks", "Ranks of a peer that take requests; 0 while it does not answer",
        MetricType::Gauge, |at, _| Some(at.mean_load("").map_or(0.0, |mean| mean.ranks.into()))),
    ("kvatlas_epp_peer_queue_size", "Requests that wait at a peer's mean rank", MetricType::Gauge,
        |at, _| Some(at.mean_load("")?.waiting.into())),
    ("kvatlas_epp_peer_round_trip_seconds", "The delay to a peer and back", MetricType::Gauge,
        |_, peer| Some(peer.round_trip()?.as_secs_f64())),
];

impl Collector for PeerCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let roster = self.0.current();
        let mut peers: Vec<_> = roster.peers.iter().collect();
        peers.sort_by_key(|engine| &engine.endpoint.name);
        for (name, help, kind, value) in PEER_METRICS {
            // A peer has a record for each of its addresses.
            let named = peers.chunk_by(|a, b| a.endpoint.name == b.endpoint.name);
            let values = named.map(|records| {
                let each = records.iter().filter_map(|it| value(it, it.peer()?));
                let value = match kind {
                    MetricType::Counter => Some(each.sum()),
                    _ => each.reduce(f64::max),
                };
                (records[0].endpoint.name.as_str(), value)
            });
            family(&mut encoder, (name, help, kind), values)?;
        }
        Ok(())
    }
}
