//! Clusters, their settings and their tenants' traffic, as a seed draws them.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use router_decision::FlowControlSettings;

use crate::fleet::MODELS;

/// By then the pickers know their engines and peers, and a conversation fills each cache.
pub(super) const TRAFFIC_BEGINS_AT: Duration = Duration::from_secs(4);
/// From then on the caches have room for all conversations.
pub(super) const CACHES_GROW_AT: Duration = Duration::from_secs(16);

/// The share of an engine's KV cache that a running request takes.
pub(super) const KV_SHARE: f64 = 0.11;

/// Longer than any scenario's requests take, so a request that times out has starved.
const TIMEOUT: Duration = Duration::from_secs(200);

#[derive(Clone)]
pub(super) struct Scenario {
    /// Two clusters are each other's peers.
    pub(super) clusters: usize,
    /// In each cluster.
    pub(super) pickers: usize,
    pub(super) engines: Vec<EngineSpec>,
    pub(super) flow_control: FlowControlSettings,
    pub(super) scorers_lost_at: Option<Duration>,
    pub(super) tenants: Vec<Tenant>,
    pub(super) requests: Vec<Request>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EngineSpec {
    pub(super) address: SocketAddr,
    pub(super) cluster: usize,
    pub(super) model: &'static str,
    /// The most requests that run at a time.
    pub(super) batch: usize,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Tenant {
    pub(super) id: usize,
    pub(super) priority: i32,
    pub(super) key_limit: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PickerId {
    pub(super) cluster: usize,
    pub(super) index: usize,
}

/// The first request of a conversation.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) tenant: Tenant,
    pub(super) picker: PickerId,
    pub(super) model: &'static str,
    pub(super) sent_at: Duration,
    pub(super) runs_for: Duration,
}

impl Scenario {
    pub(super) fn of_seed(seed: u64) -> Self {
        let random = &mut SmallRng::seed_from_u64(seed);
        let lost_at = TRAFFIC_BEGINS_AT + Duration::from_millis(random.random_range(0..4_000));

        let mut scenario = Self {
            clusters: random.random_range(1..=2),
            pickers: random.random_range(1..=2),
            engines: Vec::new(),
            flow_control: draw_settings(random),
            scorers_lost_at: random.random_bool(0.3).then_some(lost_at),
            tenants: Vec::new(),
            requests: Vec::new(),
        };

        for cluster in 0..scenario.clusters {
            for index in 1..=random.random_range(1..=2) {
                scenario.engines.push(EngineSpec {
                    address: ([127, 1, cluster as u8, index], 8000).into(),
                    cluster,
                    model: one_of(random, &MODELS),
                    batch: one_of(random, &[3, 64]),
                });
            }
        }

        for _ in 0..random.random_range(2..=4) {
            scenario.add_tenant(random);
        }
        scenario
    }

    pub(super) fn pickers_of(&self, cluster: usize) -> impl Iterator<Item = PickerId> {
        (0..self.pickers).map(move |index| PickerId { cluster, index })
    }

    /// The first tenant floods the engines, and the others come while its requests wait.
    fn add_tenant(&mut self, random: &mut SmallRng) {
        let tenant = Tenant {
            id: self.tenants.len(),
            priority: one_of(random, &[-1, 0, 0, 5]),
            key_limit: random.random_bool(0.2).then_some(3),
        };
        self.tenants.push(tenant);

        let (requests, sent_ms, run_ms) = match tenant.id {
            0 => (24, 0..1_500, one_of(random, &[1_000, 7_000])),
            _ => (random.random_range(1..=8), 1_500..5_000, 1_000),
        };
        for _ in 0..requests {
            self.requests.push(Request {
                tenant,
                picker: PickerId {
                    cluster: random.random_range(0..self.clusters),
                    index: random.random_range(0..self.pickers),
                },
                model: one_of(random, &self.engines).model,
                sent_at: TRAFFIC_BEGINS_AT
                    + Duration::from_millis(random.random_range(sent_ms.clone())),
                runs_for: Duration::from_millis(run_ms + random.random_range(0..500)),
            });
        }
    }
}

fn draw_settings(random: &mut SmallRng) -> FlowControlSettings {
    let limit = NonZeroU32::new(random.random_range(2..=4));
    let limits = [(None, None), (None, None), (limit, None), (None, limit)];
    let (tenant_requests, cluster_tenant_requests) = one_of(random, &limits);

    FlowControlSettings {
        enabled: true,
        by_cache: random.random(),
        tenant_requests,
        cluster_tenant_requests,
        requests: one_of(random, &[8, 100]),
        timeout: TIMEOUT,
        ..FlowControlSettings::default()
    }
}

fn one_of<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  {} pickers with {:?}", self.pickers, self.flow_control)?;
        writeln!(f, "  scorers lost at {:?}", self.scorers_lost_at)?;
        writeln!(f, "  {:?}\n  {:?}", self.engines, self.tenants)
    }
}
