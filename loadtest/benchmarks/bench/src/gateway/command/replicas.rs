//! The same traffic through one gateway and through several, which share a scorer: the time to the first
//! token, and what the live view costs.

mod news_delay;
mod traffic;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_testbed::{Port, Server};
use tokio::time::sleep;

use self::news_delay::UpdateListener;
use self::traffic::Traffic;
use crate::Report;
use crate::gateway::command::world::{MODEL, total_processor_seconds};
use crate::gateway::{Fleet, Programs, start_gateway, start_index};
use crate::quantiles::Quantiles;
use crate::usage::machine;

/// New gateways all read every engine, until they have heard each other's samples.
const SETTLING: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// A run for each of these numbers of gateways, which get the requests in turn.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4])]
    gateways: Vec<usize>,
    #[arg(long, default_value_t = 8)]
    engines: usize,
    /// Requests per second, at random times.
    #[arg(long, default_value_t = 20.0)]
    load: f64,
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    /// Decides the times of the requests; each seed is a run.
    #[arg(long, value_delimiter = ',', default_values_t = [1])]
    seed: Vec<u64>,
    /// The requests of a trace, in its order, as `fleet --trace` reads it.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Without a trace, every prompt is new and has about this length.
    #[arg(long, default_value_t = 1_000, conflicts_with = "trace")]
    prompt_tokens: u32,
    #[arg(long, default_value_t = 16, conflicts_with = "trace")]
    reply_tokens: u32,
    /// How much faster than the calibration the engines' time passes; 0: nothing is waited for.
    #[arg(long, default_value_t = 1.0)]
    speed: f64,
    /// Also joins the live view as a picker, and measures how soon a request is news there.
    #[arg(long, conflicts_with = "trace")]
    news_delay: bool,
    /// A setting of the gateways, as `section.key=value`.
    #[arg(long = "set")]
    settings: Vec<String>,
}

const COLUMNS: &[&str] = &[
    "gateways",
    "seed",
    "requests/s",
    "TTFT mean s",
    "P90 s",
    "hits %",
    "gateways' us a request",
    "scorer's cores",
    "news in kB/s",
    "news out kB/s",
    "news delay p50 ms",
    "p90 ms",
];

/// Counters that rise during a run.
struct LiveViewCostCounters {
    time: Instant,
    gateway_seconds: f64,
    scorer_seconds: f64,
    news_received: f64,
    news_sent: f64,
}

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let title = format!(
        "{} engines, {} s ({})",
        args.engines,
        args.seconds,
        machine()
    );
    let mut report = Report::new(title, COLUMNS);

    for &seed in &args.seed {
        let traffic = Traffic::new(args, seed)?;
        for &gateways in &args.gateways {
            let figures = Box::pin(run_once(args, programs, gateways, &traffic)).await?;
            report.row(
                [gateways.to_string(), seed.to_string()]
                    .into_iter()
                    .chain(figures),
            );
        }
    }
    Ok(vec![report])
}

async fn run_once(
    args: &Args,
    programs: &Programs,
    gateway_count: usize,
    traffic: &Traffic,
) -> Result<[String; 10]> {
    let index = start_index(programs, MODEL).await?;
    let fleet = Fleet::start(args.engines, MODEL, &index, |config| {
        config.speed = args.speed
    })
    .await?;

    let settings: Vec<_> = args.settings.iter().map(String::as_str).collect();
    let engines = fleet.addresses();
    let mut gateways = Vec::new();
    for _ in 0..gateway_count {
        gateways.push(
            start_gateway(
                &programs.kvatlas,
                &engines,
                &[index.address(Port::Grpc)],
                &settings,
            )
            .await?,
        );
    }

    let mut listener = None;
    if args.news_delay {
        listener = Some(UpdateListener::join(index.address(Port::Grpc)).await?);
    }
    sleep(SETTLING).await;

    let before = LiveViewCostCounters::read(&index, &gateways).await?;
    let addresses: Vec<_> = gateways
        .iter()
        .map(|gateway| gateway.address(Port::Listen))
        .collect();
    let served = traffic.send(&addresses).await?;
    let after = LiveViewCostCounters::read(&index, &gateways).await?;

    let seconds = (after.time - before.time).as_secs_f64();
    let per_second =
        |counter: fn(&LiveViewCostCounters) -> f64| (counter(&after) - counter(&before)) / seconds;
    let gateway_seconds = after.gateway_seconds - before.gateway_seconds;

    let measured = traffic::after_warm_up(&served);
    let waits: Vec<_> = measured
        .iter()
        .map(|request| request.wait.as_secs_f64())
        .collect();
    let mean_wait = waits.iter().sum::<f64>() / waits.len() as f64;
    let cached: f64 = measured.iter().map(|request| request.cached_tokens).sum();
    let prompts: f64 = measured
        .iter()
        .map(|request| f64::from(request.prompt_tokens))
        .sum();

    let delays = listener.map(|listener| listener.delays(&served));
    let delay_ms = |share| match &delays {
        Some(delays) => format!("{:.1}", delays.at(share) * 1e3),
        None => String::new(),
    };

    Ok([
        format!("{:.0}", served.len() as f64 / seconds),
        format!("{mean_wait:.3}"),
        format!("{:.3}", Quantiles::of(waits).at(0.9)),
        format!("{:.1}", 100.0 * cached / prompts),
        format!("{:.0}", 1e6 * gateway_seconds / served.len() as f64),
        format!("{:.3}", per_second(|counters| counters.scorer_seconds)),
        format!("{:.0}", per_second(|counters| counters.news_received) / 1e3),
        format!("{:.0}", per_second(|counters| counters.news_sent) / 1e3),
        delay_ms(0.5),
        delay_ms(0.9),
    ])
}

impl LiveViewCostCounters {
    async fn read(index: &Server, gateways: &[Server]) -> Result<Self> {
        let metrics = index.metrics().await?;
        let gateways: Vec<_> = gateways.iter().map(Server::id).collect::<Result<_>>()?;

        Ok(Self {
            time: Instant::now(),
            gateway_seconds: total_processor_seconds(&gateways)?,
            scorer_seconds: total_processor_seconds(&[index.id()?])?,
            news_received: metrics.sum("kvatlas_scorer_news_received_bytes_total", &[]),
            news_sent: metrics.sum("kvatlas_scorer_news_sent_bytes_total", &[]),
        })
    }
}
