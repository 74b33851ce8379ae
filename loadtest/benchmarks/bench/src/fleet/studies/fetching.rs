//! Measures the gain from engines fetching cached prefixes from each other. The same engines and CPU
//! tiers run with and without fetching, and are compared with two bounds.

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::rows::Row;
use super::traces;
use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::engines::transfers::{TransferHardware, Transfers};
use crate::fleet::replay::Replay;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::figures::{self, Figures, measured};
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::trace::Trace;

/// A request of an agent keeps the limits if its first token and the mean time between its tokens
/// take at most so many seconds.
const LIMITS: (f64, f64) = (5.0, 0.05);

/// A load is carried if this share of the requests keep the limits.
const KEPT_MIN: f64 = 0.9;

#[derive(Debug, clap::Args)]
pub(crate) struct FetchingArgs {
    /// Compares KVAtlas with and without fetching instead, on engines with a CPU tier.
    #[arg(long, value_enum)]
    pub(crate) fetching: Option<FetchingTableKind>,
    /// The size of the CPU tier, as a multiple of the KV cache.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1,4",
        requires = "fetching"
    )]
    tier: Vec<f64>,
    /// The speed of each engine's network.
    #[arg(long, default_value_t = 100.0, requires = "fetching")]
    gbits: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FetchingTableKind {
    /// The rows of the table of traces.
    Rows,
    /// The most users of agents with which 90 % of the requests have their first token within 5 s,
    /// and at most 50 ms between tokens.
    Users,
}

#[derive(Debug, Clone)]
struct FetchingVariant {
    name: &'static str,
    hardware: TransferHardware,
    fetches: bool,
}

/// Means over the seeds.
#[derive(Debug)]
struct MeanFetchingStatistics {
    figures: Figures,
    /// The share of the requests that keep [`LIMITS`].
    kept: f64,
    /// The share of the prompts' tokens that went over the network.
    fetched: f64,
}

pub(crate) fn run(table: &traces::Args, mut rows: Vec<Row>) -> Result<Report> {
    let (args, seeds) = (&table.fetching, &table.seed[..]);
    ensure!(
        args.gbits > 0.0,
        "--gbits is {}; give more than 0",
        args.gbits
    );
    let is_sensible = args.tier.iter().all(|it| (0.0..=1e3).contains(it));
    ensure!(is_sensible, "--tier is {:?}; give 0 to 1000", args.tier);
    let counts_users = args.fetching == Some(FetchingTableKind::Users);
    if counts_users {
        // The limits are those of these engines.
        rows.retain(|row| row.model == EngineModel::Moe);
        rows.dedup_by_key(|row| (row.engines, row.pause_max));
        ensure!(
            !rows.is_empty(),
            "users are counted in the rows with \"moe\""
        );
    }
    let title = format!(
        "Fetching at {} Gbit/s, means of {} seeds",
        args.gbits,
        seeds.len()
    );
    let names = ["trace, engines, load", "tier", "policy"];
    let shares = ["fetched %", "within 5 s, 50 ms %"];
    let mut report = Report::new(title, &[&names[..], &figures::COLUMNS, &shares].concat());
    for rows in rows.chunk_by(|a, b| a.source == b.source) {
        let trace = Trace::read(&table.folder.join(rows[0].source.1), None)?;
        for (row, tier) in rows
            .iter()
            .flat_map(|row| args.tier.iter().map(move |it| (row, it)))
        {
            let mut setup = table.contest.apply(row.setup());
            setup.validate(&trace)?;
            setup.engine.cpu_tokens = (setup.engine.kv_tokens as f64 * tier) as usize;
            let hardware = TransferHardware {
                tier_tokens: setup.engine.cpu_tokens,
                bytes_per_token: row.model.bytes_per_token(),
                bits_per_second: args.gbits * 1e9,
                is_pooled: false,
            };
            for variant in variants(hardware) {
                if counts_users {
                    setup.load = row.load;
                    setup.load = most_users(&trace, setup.clone(), &variant, seeds);
                }
                let MeanFetchingStatistics {
                    figures,
                    kept,
                    fetched,
                } = measure(&trace, &setup, &variant, seeds);
                let name = Row {
                    load: setup.load,
                    ..*row
                }
                .name();
                let setting = [name, tier.to_string(), variant.name.to_owned()];
                let shares = [fetched, kept].map(|share| format!("{:.1}", share * 100.0));
                report.row(setting.into_iter().chain(figures.columns()).chain(shares));
            }
        }
    }
    Ok(report)
}

fn variants(hardware: TransferHardware) -> [FetchingVariant; 4] {
    let free = TransferHardware {
        bits_per_second: f64::INFINITY,
        ..hardware
    };
    let pooled = TransferHardware {
        is_pooled: true,
        ..free
    };
    [
        ("no fetching", hardware, false),
        ("fetching", hardware, true),
        ("free transfers", free, true),
        ("one cache, free transfers", pooled, false),
    ]
    .map(|(name, hardware, fetches)| FetchingVariant {
        name,
        hardware,
        fetches,
    })
}

/// Bisects, beginning with the setup's load.
fn most_users(
    trace: &Trace,
    mut setup: ReplaySetup,
    variant: &FetchingVariant,
    seeds: &[u64],
) -> f64 {
    let sessions = trace.requests.iter().filter(|it| !it.is_later_turn).count();
    let (mut carried, mut too_many) = (0.0, sessions as f64 + 1.0);
    while too_many - carried > 1.0 {
        match measure(trace, &setup, variant, seeds).kept >= KEPT_MIN {
            true => carried = setup.load,
            false => too_many = setup.load,
        }
        setup.load = carried.midpoint(too_many).min(2.0 * setup.load).floor();
    }
    carried.max(1.0)
}

fn measure(
    trace: &Trace,
    setup: &ReplaySetup,
    variant: &FetchingVariant,
    seeds: &[u64],
) -> MeanFetchingStatistics {
    let run = |seed: &u64| {
        let setup = setup.with_seed(*seed);
        let mut topology = setup.topology();
        let settings = &mut topology.settings;
        settings.fetch.enabled = variant.fetches;
        settings.policy.tier_tokens = variant.hardware.tier_tokens as u32;
        settings.policy.fetch_rate = variant.hardware.tokens_per_second() as u32;
        let mut router = ShippedRouter::with_topology(trace, &setup, topology);

        let transfers = Transfers::new(variant.hardware, setup.engines);
        let mut replay = Replay::new(trace, &setup, transfers);
        replay.run_until(f64::INFINITY, &mut router);
        let sent = replay.records();
        let tokens = sent.iter().map(|it| f64::from(it.0.prompt_tokens));
        let fetched = replay.transfers.fetched_tokens / tokens.sum::<f64>();
        let measured = measured(&sent, figures::WARM_UP);
        let kept = measured.iter().filter(|(request, record)| {
            let gaps = f64::from(request.reply_tokens - 1);
            record.begins_within(LIMITS.0)
                && record.last_token - record.first_token <= LIMITS.1 * gaps
        });
        let kept = kept.count() as f64 / measured.len() as f64;
        (Figures::of(&sent), (kept, fetched))
    };
    let (figures, (kept, fetched)): (Vec<_>, (Vec<_>, Vec<_>)) = seeds.par_iter().map(run).unzip();
    let mean = |shares: Vec<f64>| shares.iter().sum::<f64>() / shares.len() as f64;
    MeanFetchingStatistics {
        figures: Figures::mean(&figures),
        kept: mean(kept),
        fetched: mean(fetched),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::tests::{HARDWARE, agents, setup};
    use crate::fleet::traffic::trace::ArrivalTiming;

    #[test]
    fn kv_fetching_cuts_ttft_and_free_transfers_cut_it_most() {
        let trace = agents(20, 8, 512, ArrivalTiming::Sessions);
        let setup = setup(EngineModel::Base, 80_000, 20.0);
        let outcomes = variants(HARDWARE).map(|variant| measure(&trace, &setup, &variant, &[1]));
        let [without, with, _, bound] =
            outcomes.each_ref().map(|outcome| outcome.figures.ttft_mean);
        assert!(bound < with && with < without, "{outcomes:#?}");
        let has_fetched = outcomes.map(|outcome| outcome.fetched > 0.0);
        assert_eq!(has_fetched, [false, true, true, false]);
    }

    #[test]
    fn capacity_search_finds_the_most_users_within_the_latency_limits() {
        let trace = agents(14, 6, 512, ArrivalTiming::Sessions);
        let mut setup = setup(EngineModel::Base, 60_000, 4.0);
        setup.engines = 1;
        let [variant, ..] = variants(HARDWARE);

        let most = most_users(&trace, setup.clone(), &variant, &[1]);
        let kept = [most, most + 1.0].map(|load| {
            setup.load = load;
            measure(&trace, &setup, &variant, &[1]).kept >= KEPT_MIN
        });

        assert_eq!(kept, [true, false], "{most}");
    }
}
