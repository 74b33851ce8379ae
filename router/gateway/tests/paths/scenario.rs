//! A fleet with its traffic and its faults, and how a seed draws them.

use std::fmt;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::client::{Api, ClientRequest};
use crate::faults::{Fault, FaultKind, Part};
use crate::fleet::{EngineSpec, Fleet, HOME, MODELS, Role, Setup};

const REQUESTS: usize = 24;
const TRAFFIC_MS: u64 = 16_000;

const SETUPS: [Setup; 6] = [
    Setup::Vllm,
    Setup::VllmDisaggregated,
    Setup::VllmP2p,
    Setup::Sglang,
    Setup::SglangDisaggregated,
    // Only here no engine can serve alone, so it has the most paths.
    Setup::SglangDisaggregated,
];

const CONNECTION_FAULTS: [FaultKind; 4] = [
    FaultKind::CutsConnections,
    FaultKind::Dead,
    FaultKind::Frozen,
    FaultKind::SilentLink,
];
const ENGINE_FAULTS: [FaultKind; 5] = [
    FaultKind::Answers500,
    FaultKind::ErrorEvent,
    FaultKind::SchedulerStuck,
    FaultKind::Answers429,
    FaultKind::Full,
];

#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) fleet: Fleet,
    pub(crate) faults: Vec<Fault>,
    /// Each request's number is its position.
    pub(crate) requests: Vec<ClientRequest>,
}

impl Scenario {
    pub(crate) fn of_seed(seed: u64) -> Self {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let fleet = draw_fleet(rng);
        let faults = vec![draw_fault(&fleet, rng), draw_fault(&fleet, rng)];
        let requests = (0..REQUESTS)
            .map(|number| draw_request(number, &fleet, rng))
            .collect();
        Self {
            fleet,
            faults,
            requests,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.fleet)?;
        for fault in &self.faults {
            write!(
                f,
                "  {:?} at {:?} from {:?}",
                fault.kind, fault.part, fault.begins_at
            )?;
            match fault.heals_at {
                Some(heals_at) => writeln!(f, " until {heals_at:?}")?,
                None => writeln!(f, " until all requests have ended")?,
            }
        }
        Ok(())
    }
}

fn draw_fleet(rng: &mut SmallRng) -> Fleet {
    let mut fleet = Fleet::default();
    fleet.add_cluster(pick(&SETUPS, rng), 1);

    let peers = pick(&[0, 0, 0, 0, 0, 1, 1, 2], rng);
    if peers == 0 {
        draw_engines(&mut fleet, MODELS[0], &[1, 2, 2, 3, 3], rng);
        return fleet;
    }

    // Polling takes most of a seed's time, so several clusters are small.
    draw_engines(&mut fleet, pick(&MODELS, rng), &[1, 1, 2], rng);
    if rng.random_bool(0.75) {
        fleet.make_busy();
    }
    for _ in 0..peers {
        let setup = pick(&[Setup::Vllm, Setup::Sglang, pick(&SETUPS, rng)], rng);
        fleet.add_cluster(setup, rng.random_range(1..=3));
        for model in &MODELS[..rng.random_range(1..=2)] {
            draw_engines(&mut fleet, model, &[1, 1, 1, 2, 2, 3], rng);
        }
    }
    fleet
}

/// Each role of the last cluster gets one of the `counts`.
fn draw_engines(fleet: &mut Fleet, model: &'static str, counts: &[usize], rng: &mut SmallRng) {
    let setup = fleet.clusters.last().unwrap().setup;
    if setup.is_disaggregated() {
        fleet.add_engines(pick(counts, rng), Role::Prefill, model);
        fleet.add_engines(pick(counts, rng), Role::Decode, model);
        return;
    }

    if setup == Setup::VllmP2p {
        for _ in 0..rng.random_range(1..=2) {
            fleet.add_engines(1, Role::Whole, model);
            fleet.engines.last_mut().unwrap().is_busy = true;
        }
    }
    fleet.add_engines(pick(counts, rng), Role::Whole, model);
}

fn draw_fault(fleet: &Fleet, rng: &mut SmallRng) -> Fault {
    let engine = pick(&fleet.engines, rng);
    let special = faults_of_setup(&engine, fleet);
    let general = pick(&[&CONNECTION_FAULTS[..], &ENGINE_FAULTS].concat(), rng);

    let (kind, part) = if engine.cluster != HOME && rng.random_bool(0.35) {
        draw_peer_fault(engine.cluster, fleet, rng)
    } else if fleet.clusters.len() > 1 && rng.random_bool(0.5) {
        (general, Part::Model(engine.cluster, engine.model))
    } else if !special.is_empty() && rng.random_bool(0.35) {
        pick(&special, rng)
    } else {
        (general, Part::Engine(engine.id))
    };

    let begins_at = Duration::from_millis(rng.random_range(0..TRAFFIC_MS / 2));
    let duration = Duration::from_millis(rng.random_range(500..TRAFFIC_MS));
    let heals_at = rng.random_bool(0.4).then_some(begins_at + duration);
    Fault {
        kind,
        part,
        begins_at,
        heals_at,
    }
}

fn draw_peer_fault(cluster: usize, fleet: &Fleet, rng: &mut SmallRng) -> (FaultKind, Part) {
    let link = rng.random_range(0..fleet.clusters[cluster].links);
    let of_connections = pick(&CONNECTION_FAULTS, rng);
    let of_settings = pick(&[FaultKind::SmallBodyLimit, FaultKind::KeyRevoked], rng);
    let faults = [
        (of_connections, Part::Link(cluster, link)),
        (of_connections, Part::Cluster(cluster)),
        (of_settings, Part::Cluster(cluster)),
    ];
    pick(&faults, rng)
}

/// The faults that only an engine of this kind and role can have.
fn faults_of_setup(engine: &EngineSpec, fleet: &Fleet) -> Vec<(FaultKind, Part)> {
    let own = match (engine.setup.is_sglang(), engine.role) {
        (true, Role::Prefill) => Some(FaultKind::BootstrapUnreachable),
        (true, _) => Some(FaultKind::ResponseFailed),
        (false, Role::Prefill) => Some(FaultKind::HandsNothingOver),
        (false, _) => engine
            .is_p2p_source()
            .then_some(FaultKind::FetchBringsNothing),
    };

    let kv_sources = fleet
        .engines
        .iter()
        .filter(|kv_source| engine.reads_from(kv_source));
    kv_sources
        .map(|kv_source| {
            (
                FaultKind::RefusedHandshake,
                Part::Pair(kv_source.id, engine.id),
            )
        })
        .chain(own.map(|kind| (kind, Part::Engine(engine.id))))
        .collect()
}

fn draw_request(number: usize, fleet: &Fleet, rng: &mut SmallRng) -> ClientRequest {
    let api = pick(&[Api::Chat, Api::Chat, Api::Responses], rng);
    ClientRequest {
        number,
        sent_at: Duration::from_millis(rng.random_range(0..TRAFFIC_MS)),
        model: pick(&fleet.engines, rng).model,
        api,
        is_streamed: rng.random(),
        has_rid: api == Api::Chat && rng.random_bool(0.25),
        compute_time: Duration::from_millis(pick(&[50, 200, 200, 2_000], rng)),
    }
}

fn pick<T: Copy>(choices: &[T], rng: &mut SmallRng) -> T {
    *choices.choose(rng).unwrap()
}
