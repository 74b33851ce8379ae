//! Searches for fleets in which KVAtlas is slower than a simple policy.
//!
//! A fleet's number decides its traffic, engines, load, clients and pickers. All are drawn independently, so
//! the search reaches combinations that no family has.

use anyhow::Result;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::prelude::*;

use crate::Report;
use crate::fleet::engines::models::EngineModel::{Base, Fast, Large, Moe, Slow};
use crate::fleet::replay::clients::WAVE_HEIGHT;
use crate::fleet::replay::setup::{ReplaySetup, RequestForm};
use crate::fleet::results::compare::{KvatlasVariant, ours, theirs};
use crate::fleet::results::figures::{Figures, LatencyMetric};
use crate::fleet::routers::rivals::RivalRoutingPolicy;
use crate::fleet::traffic::generator::{TrafficShape, TrafficShapeOptions, load_of_engine};
use crate::fleet::traffic::trace::{ArrivalTiming, Trace, hash_of};

const COLUMNS: [&str; 6] = [
    "fleet",
    "response s",
    "hits %",
    "/ by load",
    "/ hashing",
    "shape",
];

/// KVAtlas may be this many times as slow as another policy, beyond the seeds' spread.
const TOLERANCE: f64 = 1.1;

/// The requests of one run, and the fewest for each user.
const REQUESTS: usize = 2_000;
const REQUESTS_OF_USER_MIN: usize = 5;

/// A run ends early once its engines together have run for so long.
const ENGINE_SECONDS_MAX: f64 = 30_000.0;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How many fleets.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    fleets: u32,
    /// The number of the first fleet. Tune only on those below 9000.
    #[arg(long, default_value_t = 9_000)]
    first_fleet: u32,
    /// Each seed is a run. The later seeds run only where KVAtlas is too slow with the first.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 4, 5])]
    seed: Vec<u64>,
}

struct RandomFleet {
    trace: Trace,
    setup: ReplaySetup,
    description: String,
}

/// What changes during a run.
#[derive(Debug, Clone, Copy)]
enum MidRunChange {
    Steady,
    LoadGrows,
    EnginesJoin,
}

struct StatisticsByPolicy {
    ours: Figures,
    by_load: Figures,
    hashing: Figures,
}

pub(crate) fn run(args: &Args) -> Result<Report> {
    let numbers: Vec<u64> = (args.first_fleet.into()..)
        .take(args.fleets as usize)
        .collect();
    let measure = |number: &u64| {
        let fleet = RandomFleet::draw(*number);
        fleet.setup.validate(&fleet.trace)?;

        let mut outcome = fleet.measure(&args.seed[..1]);
        if args.seed.len() > 1
            && (outcome.is_behind(&outcome.by_load) || outcome.is_behind(&outcome.hashing))
        {
            outcome = fleet.measure(&args.seed);
        }
        Ok((outcome, fleet.description))
    };
    let (outcomes, descriptions): (Vec<_>, Vec<_>) =
        numbers.par_iter().map(measure).collect::<Result<_>>()?;

    let mut report = Report::new(
        "Drawn fleets: KVAtlas's response time, also divided by that of simple policies",
        &COLUMNS,
    );
    for ((number, outcome), description) in numbers.iter().zip(&outcomes).zip(descriptions) {
        outcome.add_to(&mut report, *number, description);
    }
    report.note(summary(
        KvatlasVariant::ByLoad.name(),
        &outcomes,
        |outcome| &outcome.by_load,
    ));
    report.note(summary(
        RivalRoutingPolicy::Hashing.name(),
        &outcomes,
        |outcome| &outcome.hashing,
    ));
    Ok(report)
}

fn summary(
    policy: &str,
    outcomes: &[StatisticsByPolicy],
    other: fn(&StatisticsByPolicy) -> &Figures,
) -> String {
    let ratios = outcomes.iter().map(|outcome| outcome.ratio(other(outcome)));
    let mean = (ratios.clone().map(f64::ln).sum::<f64>() / outcomes.len() as f64).exp();
    let worst = ratios.fold(0.0, f64::max);
    let behind = outcomes
        .iter()
        .filter(|outcome| outcome.is_behind(other(outcome)));
    format!(
        "{policy}: geometric mean {mean:.3}, worst {worst:.2}; {} of {} fleets are above {TOLERANCE}, beyond the seeds' spread",
        behind.count(),
        outcomes.len()
    )
}

impl RandomFleet {
    fn draw(number: u64) -> Self {
        let random = &mut SmallRng::seed_from_u64(hash_of(("fleet", number)));
        let shape = draw_shape(random);
        let model = one_of(&[Base, Base, Fast, Slow, Large, Moe], random);
        let engines = one_of(&[2, 4, 4, 8, 8, 16, 16, 80], random);
        let busy = between(0.05, 0.9, random);
        let course = one_of(
            &[
                MidRunChange::Steady,
                MidRunChange::Steady,
                MidRunChange::LoadGrows,
                MidRunChange::EnginesJoin,
            ],
            random,
        );

        let engine = model.config();
        let trace = shape.generate(3 * REQUESTS, 160_000, random);
        let mut load = engines as f64 * load_of_engine(&trace, &engine, busy, 1.0);
        if trace.timing == ArrivalTiming::Sessions {
            let sessions = trace
                .requests
                .iter()
                .filter(|request| !request.is_later_turn)
                .count();
            load = load
                .ceil()
                .min((REQUESTS / REQUESTS_OF_USER_MIN).min(sessions / 2) as f64);
        }

        let mut setup = ReplaySetup::new(engine, engines, load);
        setup.requests_max = Some(REQUESTS);
        setup.pickers.count = one_of(&[1, 1, 1, 2, 3], random);
        setup.pickers.no_events = random.random_bool(0.4);
        setup.clients.unstreamed = one_of(&[0.0, 0.0, 0.0, 1.0], random);
        setup.clients.form = one_of(
            &[
                RequestForm::SessionHeader,
                RequestForm::Chat,
                RequestForm::Text,
            ],
            random,
        );
        if shape.pause_seconds == 0.0 && trace.timing == ArrivalTiming::Sessions {
            setup.pause_max = 0.0;
        }
        course.apply(&mut setup, &shape);

        let description = format!(
            "{engines} {model}, {:.0}% busy, {course:?}, {}",
            100.0 * busy,
            describe(&shape, &setup)
        );
        Self {
            trace,
            setup,
            description,
        }
    }

    fn measure(&self, seeds: &[u64]) -> StatisticsByPolicy {
        let by_load = KvatlasVariant::ByLoad
            .apply(&self.setup)
            .expect("fleets route by cache");
        StatisticsByPolicy {
            ours: ours(&self.trace, &self.setup, seeds),
            by_load: ours(&self.trace, &by_load, seeds),
            hashing: theirs(RivalRoutingPolicy::Hashing, &self.trace, &self.setup, seeds),
        }
    }
}

impl MidRunChange {
    fn apply(self, setup: &mut ReplaySetup, shape: &TrafficShape) {
        // The time of a run is needed only roughly.
        let mut seconds = REQUESTS as f64 / setup.load;
        if shape.turns > 1.0 {
            seconds *= 1.0
                + shape.pause_seconds
                + 2.0 * shape.reply_tokens * setup.engine.calibration.step;
        }

        // Reading metrics takes most of the time that a long run needs.
        setup.end_seconds = ENGINE_SECONDS_MAX / setup.engines as f64;

        match self {
            Self::Steady => {}
            Self::LoadGrows => {
                // The run ends near the wave's crest, which has the drawn load.
                setup.load /= WAVE_HEIGHT;
                setup.wave_seconds = Some((3.0 * seconds).min(2.0 * setup.end_seconds));
            }
            Self::EnginesJoin => {
                let share_sent = (setup.end_seconds / seconds).min(1.0);
                setup
                    .conditions
                    .take_out(0..setup.engines.div_ceil(4), 0.0..0.3 * share_sent);
            }
        }
    }
}

impl StatisticsByPolicy {
    fn ratio(&self, other: &Figures) -> f64 {
        self.ours.answer_mean / other.answer_mean
    }

    fn is_behind(&self, other: &Figures) -> bool {
        let spread = LatencyMetric::Response
            .spread(&self.ours)
            .max(LatencyMetric::Response.spread(other));
        self.ours.answer_mean > TOLERANCE * other.answer_mean + spread
    }

    fn add_to(&self, report: &mut Report, number: u64, description: String) {
        let ratio = self.ratio(&self.by_load);
        report.check(!self.is_behind(&self.by_load), || {
            format!("fleet {number}: responses take {ratio:.2} times as long as by load; expected is at most {TOLERANCE}")
        });

        report.row([
            number.to_string(),
            format!("{:.3}", self.ours.answer_mean),
            format!("{:.1}", 100.0 * self.ours.hit_rate),
            format!("{ratio:.3}"),
            format!("{:.3}", self.ratio(&self.hashing)),
            description,
        ]);
    }
}

fn draw_shape(random: &mut SmallRng) -> TrafficShape {
    let has_pauses = random.random_bool(0.75);
    TrafficShape {
        prefixes: one_of(&[1.0, 1.0, 2.0, 5.0, 30.0], random),
        prefix_tokens: between(500.0, 40_000.0, random),
        opening_tokens: between(200.0, 15_000.0, random),
        spread: 0.3,
        turns: one_of(&[1.0, 3.0, 8.0, 20.0], random),
        added_tokens: between(30.0, 2_000.0, random),
        reply_tokens: between(10.0, 1_000.0, random),
        pause_seconds: if has_pauses {
            between(0.2, 20.0, random)
        } else {
            0.0
        },
        details: TrafficShapeOptions {
            reply_spread: 0.4,
            block_tokens: Some(128),
            ..TrafficShapeOptions::USUAL
        },
    }
}

fn describe(shape: &TrafficShape, setup: &ReplaySetup) -> String {
    let TrafficShape {
        prefixes,
        prefix_tokens,
        opening_tokens,
        turns,
        added_tokens,
        reply_tokens,
        pause_seconds,
        ..
    } = shape;
    let events = if setup.pickers.no_events {
        ", no events"
    } else {
        ""
    };
    let streams = if setup.clients.unstreamed > 0.0 {
        ", unstreamed"
    } else {
        ""
    };
    format!(
        "prefixes {prefixes} x {prefix_tokens:.0}, opening {opening_tokens:.0}, turns {turns} x {added_tokens:.0}, \
         reply {reply_tokens:.0}, pause {pause_seconds:.1} s, {:?}, pickers {}{events}{streams}",
        setup.clients.form, setup.pickers.count
    )
}

/// The logarithm is drawn evenly.
pub(super) fn between(least: f64, most: f64, random: &mut SmallRng) -> f64 {
    least * (most / least).powf(random.random())
}

fn one_of<T: Copy>(values: &[T], random: &mut SmallRng) -> T {
    values[random.random_range(0..values.len())]
}
