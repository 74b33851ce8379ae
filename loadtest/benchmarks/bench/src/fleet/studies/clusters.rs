//! Compares KVAtlas's multi-cluster routing with simpler policies, on ten clusters whose demand follows
//! the time of day.
//!
//! Each cluster has the shipped router, which has peers only under the policy *KVAtlas*. A day is
//! compressed into one replay.

use std::collections::HashMap;
use std::f64::consts::TAU;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use rayon::prelude::*;

use crate::Report;
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind};
use crate::fleet::engines::metrics::Metrics;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::pickers::{Decision, RouterDeploymentSetup};
use crate::fleet::replay::replay;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::figures::WARM_UP;
use crate::fleet::routers::router::{Arrival, EngineView, Router};
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::trace::{Trace, hash_of, uniform};
use crate::quantiles::Quantiles;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A trace with timestamps in Mooncake's format.
    trace: PathBuf,
    /// Engines of each cluster.
    #[arg(long, default_value_t = 4)]
    engines: usize,
    /// Requests per second of the whole fleet; each is a row.
    #[arg(long, value_delimiter = ',', default_values_t = [12.0, 18.0])]
    load: Vec<f64>,
    /// Each seed is a run.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 4])]
    seed: Vec<u64>,
}

const CLUSTERS: usize = 10;
const ROUND_TRIP: Duration = Duration::from_millis(40);
const READ_EVERY_SECONDS: f64 = 0.5;

/// A cluster's new conversations swing by this share around their mean.
const SWING: f64 = 0.8;

#[derive(Debug, Clone, Copy, PartialEq)]
enum ClusterPolicy {
    Peers,
    AlwaysLocal,
    LeastLoaded,
    HashOfConversation,
}

const CHOICES: [(ClusterPolicy, &str); 4] = [
    (ClusterPolicy::Peers, "KVAtlas"),
    (ClusterPolicy::AlwaysLocal, "always local"),
    (ClusterPolicy::LeastLoaded, "least loaded cluster"),
    (
        ClusterPolicy::HashOfConversation,
        "hash of the conversation",
    ),
];

struct MultiClusterRouter<'a> {
    choice: ClusterPolicy,
    engines: usize,
    seed: u64,
    day_seconds: f64,
    router: ShippedRouter<'a>,
    /// By cluster: its requests at `read_at`, and those that it was sent since.
    requests: Vec<u32>,
    read_at: f64,
    homes: HashMap<u64, usize>,
    /// By request: where it entered, and when.
    entered: HashMap<usize, (usize, f64)>,
    /// In the order of first tokens: their times, and whether the request crossed.
    waits: Vec<(f64, bool)>,
}

impl<'a> MultiClusterRouter<'a> {
    fn new(choice: ClusterPolicy, trace: &'a Trace, setup: &ReplaySetup) -> Self {
        let engines = setup.engines / CLUSTERS;
        let topology = RouterDeploymentSetup {
            clusters: CLUSTERS,
            engines,
            peer_round_trip: (choice == ClusterPolicy::Peers).then_some(ROUND_TRIP),
            ..setup.topology()
        };
        Self {
            choice,
            engines,
            seed: setup.seed,
            day_seconds: setup.requests(trace) as f64 / setup.load,
            router: ShippedRouter::with_topology(trace, setup, topology),
            requests: Vec::new(),
            read_at: f64::NEG_INFINITY,
            homes: HashMap::new(),
            entered: HashMap::new(),
            waits: Vec::new(),
        }
    }

    /// A conversation keeps entering where it began.
    fn home(&mut self, arrival: &Arrival<'_>) -> usize {
        let mut left = uniform((self.seed, "home", arrival.request.conversation)) * CLUSTERS as f64;
        let hour = |at: usize| arrival.now / self.day_seconds + at as f64 / CLUSTERS as f64;
        let drawn = (0..CLUSTERS).find(|at| {
            left -= 1.0 + SWING * (TAU * hour(*at)).cos();
            left < 0.0
        });
        let home = self.homes.entry(arrival.request.conversation);
        *home.or_insert_with(|| drawn.unwrap_or(0))
    }

    fn read_loads(&mut self, arrival: &Arrival<'_>) {
        if arrival.now - self.read_at < READ_EVERY_SECONDS {
            return;
        }
        self.read_at = arrival.now;

        let requests = |cluster: &[EngineView]| {
            let metrics = cluster.iter().map(|engine| engine.metrics);
            metrics
                .map(|metrics| metrics.waiting + metrics.running)
                .sum()
        };
        self.requests = arrival.engines.chunks(self.engines).map(requests).collect();
    }
}

impl<'a> Router<'a> for MultiClusterRouter<'a> {
    fn submit(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]) {
        self.read_loads(arrival);
        let home = self.home(arrival);
        self.entered
            .entry(arrival.number)
            .or_insert((home, arrival.now));

        let cluster = match self.choice {
            ClusterPolicy::Peers | ClusterPolicy::AlwaysLocal => home,
            ClusterPolicy::LeastLoaded => {
                let from_home = (home..home + CLUSTERS).map(|cluster| cluster % CLUSTERS);
                let least = from_home.min_by_key(|cluster| self.requests[*cluster]);
                least.unwrap_or(home)
            }
            ClusterPolicy::HashOfConversation => {
                hash_of((self.seed, arrival.request.conversation)) as usize % CLUSTERS
            }
        };
        self.requests[cluster] += 1;
        self.router.submit_to(cluster, arrival, engines);
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        self.router.next_decision()
    }

    fn advance(&mut self, now: f64, engines: &[Engine<'a>]) {
        self.router.advance(now, engines);
    }

    fn scraped(&mut self, engine: usize, metrics: &Metrics) {
        self.router.scraped(engine, metrics);
    }

    fn observe(&mut self, engine: usize, output: ResponseEvent) {
        self.router.observe(engine, output);

        let (home, sent) = self.entered[&output.request];
        let has_crossed = engine / self.engines != home;
        if let ResponseEventKind::FirstToken { .. } = output.kind {
            let way = ROUND_TRIP.as_secs_f64() * f64::from(u8::from(has_crossed));
            self.waits.push((output.seconds - sent + way, has_crossed));
        }
    }
}

/// The mean and the P90 to the first token, and the percentages of hits and of crossings.
fn measure(choice: ClusterPolicy, trace: &Trace, setup: &ReplaySetup) -> [f64; 4] {
    let mut clusters = MultiClusterRouter::new(choice, trace, setup);
    let hit_rate = replay(trace, setup, &mut clusters).hit_rate;
    let measured = &clusters.waits[(clusters.waits.len() as f64 * WARM_UP) as usize..];
    let waits: Vec<_> = measured.iter().map(|(wait, _)| *wait).collect();
    let crossed = measured.iter().filter(|(_, has)| *has).count() as f64;
    let (mean, crossed) = (waits.iter().sum::<f64>(), 100.0 * crossed);
    let count = waits.len() as f64;
    let p90 = Quantiles::of(waits).at(0.9);
    [mean / count, p90, 100.0 * hit_rate, crossed / count]
}

pub(crate) fn run(args: &Args) -> Result<Report> {
    let trace = Trace::read(&args.trace, Some(crate::fleet::BLOCK_TOKENS))?;
    let (engines, seeds) = (args.engines, args.seed.len());
    let title = format!("{CLUSTERS} clusters of {engines} engines, means of {seeds} seeds");
    let columns = [
        "requests/s",
        "policy",
        "TTFT mean s",
        "P90 s",
        "hits %",
        "crossed %",
    ];
    let mut report = Report::new(title, &columns);
    for load in &args.load {
        let setup = ReplaySetup::new(EngineModel::Base.config(), CLUSTERS * engines, *load);
        setup.validate(&trace)?;
        let mut ours = None;
        for (choice, name) in CHOICES {
            let run = |seed: &u64| measure(choice, &trace, &setup.with_seed(*seed));
            let runs: Vec<_> = args.seed.par_iter().map(run).collect();
            let mean = |at: usize| runs.iter().map(|run| run[at]).sum::<f64>() / seeds as f64;
            let figures = [0, 1, 2, 3].map(|at| format!("{:.2}", mean(at)));
            report.row(
                [load.to_string(), name.to_owned()]
                    .into_iter()
                    .chain(figures),
            );
            let ours = *ours.get_or_insert_with(|| (mean(0), mean(1)));
            report.check(ours.0 <= mean(0) && ours.1 <= mean(1), || {
                format!("at {load} requests a second, {name} is sooner")
            });
        }
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::traffic::trace::{ArrivalTiming, Request, TraceBuilder};

    #[test]
    fn peer_clusters_cut_ttft_at_peak_load_and_get_few_requests_otherwise() {
        let mut builder = TraceBuilder::new(512);
        for number in 0..400 {
            let request = Request {
                prompt_tokens: 8_000,
                reply_tokens: 20,
                conversation: number,
                ..Request::default()
            };
            builder.add(request, std::iter::empty());
        }
        let trace = builder.finish(ArrivalTiming::Poisson);
        let setup = ReplaySetup::new(EngineModel::Base.config(), CLUSTERS, 8.0).with_seed(1);

        let [mean, p90, _, crossed] = measure(ClusterPolicy::Peers, &trace, &setup);
        let local = measure(ClusterPolicy::AlwaysLocal, &trace, &setup);

        assert!(mean < local[0] && p90 < local[1], "{mean} {p90} {local:?}");
        // A request crosses if it finds its cluster's one engine computing another prompt.
        assert!(
            local[3] == 0.0 && (1.0..60.0).contains(&crossed),
            "{crossed}"
        );

        let quiet = ReplaySetup {
            load: 1.0,
            requests_max: Some(60),
            ..setup
        };
        let [.., crossed] = measure(ClusterPolicy::Peers, &trace, &quiet);
        assert!(crossed < 15.0, "{crossed}");
    }
}
