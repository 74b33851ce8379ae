//! Ten clusters whose demand moves with the hour: peers beside simpler ways to choose a cluster.
//!
//! Within a cluster every policy picks as KVAtlas does. A day is compressed into one replay. The
//! sample of keys is modelled: it has no delay, and its keys lie at random.

use std::collections::HashMap;
use std::f64::consts::TAU;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use rayon::prelude::*;
use router_cost::{Candidate, Load, Policy};

use super::engine::{Output, OutputKind};
use super::figures::WARM_UP;
use super::pickers::Pickers;
use super::replay::replay;
use super::router::{Arrival, EngineView, Router};
use super::rows::EngineModel;
use super::setup::Setup;
use super::trace::{Request, Trace, hash_of};
use crate::Report;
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

/// The mean distance between two sampled keys: 64 blocks of 16 tokens.
const SAMPLE_TOKENS: f64 = 1_024.0;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Choice {
    Peers,
    AlwaysLocal,
    LeastLoaded,
    HashOfConversation,
}

const CHOICES: [(Choice, &str); 4] = [
    (Choice::Peers, "KVAtlas"),
    (Choice::AlwaysLocal, "always local"),
    (Choice::LeastLoaded, "least loaded cluster"),
    (Choice::HashOfConversation, "hash of the conversation"),
];

struct Clusters {
    choice: Choice,
    engines: usize,
    seed: u64,
    day_seconds: f64,
    /// Each has its cluster's engines, and then all clusters, as endpoints.
    gateways: Vec<Pickers>,
    /// The mean engine of each cluster, its requests since then, and when it was read.
    means: Vec<(Load, f64, u32)>,
    read_at: f64,
    homes: HashMap<u64, usize>,
    /// By request: where it entered, and when.
    entered: HashMap<usize, (usize, f64)>,
    /// In the order of first tokens: their times, and whether the request crossed.
    waits: Vec<(f64, bool)>,
}

impl Clusters {
    fn new(choice: Choice, trace: &Trace, setup: &Setup) -> Self {
        let engines = setup.engines / CLUSTERS;
        let mut own = setup.clone();
        own.engines = engines + CLUSTERS;
        Self {
            choice,
            engines,
            seed: setup.seed,
            day_seconds: setup.requests(trace) as f64 / setup.load,
            gateways: (0..CLUSTERS).map(|_| Pickers::new(trace, &own)).collect(),
            means: Vec::new(),
            read_at: f64::NEG_INFINITY,
            homes: HashMap::new(),
            entered: HashMap::new(),
            waits: Vec::new(),
        }
    }

    /// Uniform between 0 and 1.
    fn draw(&self, purpose: u8, request: &Request) -> f64 {
        let drawn = hash_of((
            self.seed,
            purpose,
            request.conversation,
            request.prompt_tokens,
        ));
        ((drawn >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    /// A conversation keeps entering where it began.
    fn home(&mut self, arrival: &Arrival<'_>) -> usize {
        let mut left = self.draw(0, arrival.request) * CLUSTERS as f64;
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
        let mean = |engines: &[EngineView]| {
            let mean = |of: fn(&Load) -> f64| {
                engines.iter().map(|it| of(&it.load)).sum::<f64>() / engines.len() as f64
            };
            let (waiting, running) = (mean(|it| it.waiting.into()), mean(|it| it.running.into()));
            let load = Load {
                waiting: waiting.round() as u32,
                running: running.ceil() as u32,
                kv_usage: mean(|it| it.kv_usage),
                reply_tokens: mean(|it| it.reply_tokens),
                kv_tokens: engines[0].load.kv_tokens,
                ..Load::default()
            };
            (load, waiting + running, 0)
        };
        self.means = arrival.engines.chunks(self.engines).map(mean).collect();
    }

    /// The tokens that a scorer estimates from a sample, if the peer holds `held` and it `own`.
    fn estimate(&self, request: &Request, held: u32, own: u32) -> u32 {
        let gap = |purpose| (-SAMPLE_TOKENS * self.draw(purpose, request).ln()) as u32;
        let least = held.saturating_sub(gap(1));
        let most = held.saturating_add(gap(2)).min(request.prompt_tokens - 1);
        if least > own {
            least.midpoint(most)
        } else {
            least
        }
    }

    /// An engine of `home`, or after those a cluster.
    fn pick_with_peers(&mut self, home: usize, arrival: &Arrival<'_>) -> usize {
        let (engines, limits) = (self.engines, Policy::default());
        let held = |cluster: &[EngineView]| cluster.iter().map(|it| it.cached_tokens).max();
        let own = &arrival.engines[home * engines..][..engines];
        let peers = arrival.engines.chunks(engines).zip(&self.means);
        let peers = peers.map(|(cluster, (load, ..))| {
            let [held, own] = [cluster, own].map(|it| held(it).unwrap_or(0));
            EngineView {
                load: *load,
                cached_tokens: self.estimate(arrival.request, held, own),
                ..EngineView::default()
            }
        });
        let views: Vec<_> = own.iter().copied().chain(peers).collect();
        let has_room = |load: Load| {
            load.waiting <= limits.saturated_waiting && load.kv_usage <= limits.saturated_kv_usage
        };
        let is_eligible =
            |at: usize| at < engines || (at != engines + home && has_room(views[at].load));
        let spread = |candidates: &mut [Candidate]| {
            let (own, peers) = candidates.split_at_mut(engines);
            for peer in peers {
                peer.spread_over(engines as u32, ROUND_TRIP, own);
            }
        };
        let arrival = Arrival {
            engines: &views,
            ..*arrival
        };
        self.gateways[home].route_among(&arrival, is_eligible, spread)
    }
}

impl Router for Clusters {
    fn route(&mut self, arrival: &Arrival<'_>) -> usize {
        self.read_loads(arrival);
        let (home, engines) = (self.home(arrival), self.engines);
        self.entered.insert(arrival.number, (home, arrival.now));
        let cluster = match self.choice {
            Choice::Peers => match self.pick_with_peers(home, arrival) {
                own if own < engines => return home * engines + own,
                peer => peer - engines,
            },
            Choice::AlwaysLocal => home,
            Choice::LeastLoaded => {
                let requests = |at: &usize| {
                    let (_, read, since) = self.means[*at];
                    read + f64::from(since) / engines as f64
                };
                let from_home = (home..home + CLUSTERS).map(|at| at % CLUSTERS);
                let least = from_home.min_by(|a, b| requests(a).total_cmp(&requests(b)));
                least.unwrap_or(home)
            }
            Choice::HashOfConversation => {
                hash_of((self.seed, arrival.request.conversation)) as usize % CLUSTERS
            }
        };
        self.means[cluster].2 += 1;
        let arrival = Arrival {
            engines: &arrival.engines[cluster * engines..][..engines],
            ..*arrival
        };
        cluster * engines + self.gateways[cluster].route(&arrival)
    }

    fn observe(&mut self, engine: usize, output: Output) {
        let (cluster, (home, sent)) = (engine / self.engines, self.entered[&output.request]);
        self.gateways[cluster].observe(engine % self.engines, output);
        let has_crossed = cluster != home;
        if has_crossed && self.choice == Choice::Peers {
            self.gateways[home].observe(self.engines + cluster, output);
        }
        if let OutputKind::FirstToken { .. } = output.kind {
            let way = ROUND_TRIP.as_secs_f64() * f64::from(u8::from(has_crossed));
            self.waits.push((output.seconds - sent + way, has_crossed));
        }
    }
}

/// The mean and the P90 to the first token, and the percentages of hits and of crossings.
fn measure(choice: Choice, trace: &Trace, setup: &Setup) -> [f64; 4] {
    let mut clusters = Clusters::new(choice, trace, setup);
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
    let trace = Trace::read(&args.trace, Some(super::BLOCK_TOKENS))?;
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
        let setup = Setup::new(EngineModel::Base.config(), CLUSTERS * engines, *load);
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
    use super::super::trace::{Timing, TraceBuilder};
    use super::*;

    #[test]
    fn peers_relieve_a_cluster_at_its_busy_hour_and_keep_requests_near_otherwise() {
        let mut builder = TraceBuilder::new(512);
        for number in 0..1_000 {
            let request = Request {
                prompt_tokens: 8_000,
                reply_tokens: 20,
                conversation: number,
                ..Request::default()
            };
            builder.add(request, std::iter::empty());
        }
        let trace = builder.finish(Timing::Poisson);
        let setup = Setup::new(EngineModel::Base.config(), CLUSTERS, 8.0).with_seed(1);
        let [mean, p90, _, crossed] = measure(Choice::Peers, &trace, &setup);
        let local = measure(Choice::AlwaysLocal, &trace, &setup);
        assert!(mean < local[0] && p90 < local[1], "{mean} {p90} {local:?}");
        // A request crosses if it finds its cluster's one engine computing another prompt.
        assert!(
            local[3] == 0.0 && (1.0..60.0).contains(&crossed),
            "{crossed}"
        );
        let quiet = Setup {
            load: 1.0,
            requests_max: Some(300),
            ..setup
        };
        let [.., crossed] = measure(Choice::Peers, &trace, &quiet);
        assert!(crossed < 15.0, "{crossed}");
    }
}
