//! What TLS and tokens cost. Plain and protected deployments are called alternately, so that other
//! load on the machine affects both alike.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadtest_engines::Process;

use crate::Report;
use crate::credentials::Credentials;
use crate::gateway::command::cost::prompts;
use crate::gateway::command::world::{
    MODEL, decides_by, echoes, fallbacks, total_processor_seconds,
};
use crate::gateway::envoy::PLAIN_PICKER;
use crate::gateway::{
    Client, EchoEngine, Gateway, GatewaySetup, Index, Manifests, Mode, Pool, Programs,
};
use crate::quantiles::Quantiles;
use crate::score::{Caller, Placement, start_echo, tokens, verify};
use crate::store::{Deployment, ScorerView, Store, delays};
use crate::usage::machine;

/// What is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Calls of Score, and requests through Envoy, on each way.
    #[arg(long, default_value_t = 5_000)]
    calls: usize,
    /// Tokens of a prompt: whole blocks of 16.
    #[arg(long, default_value_t = 7_200)]
    prompt_tokens: usize,
    /// Engines that publish to each store.
    #[arg(long, default_value_t = 8)]
    engines: usize,
    /// Memberships of each index, about.
    #[arg(long, default_value_t = 200_000)]
    memberships: usize,
    /// Block events per second while the delay is measured.
    #[arg(long, default_value_t = 50_000.0)]
    rate: f64,
    /// Seconds of every turn of the delay.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Turns of the delay.
    #[arg(long, default_value_t = 5)]
    turns: usize,
}

const COLUMNS: &[&str] = &[
    "measured",
    "ports",
    "p50 us",
    "p99 us",
    "processor us of the servers",
    "added to the plain p50, %",
];

/// Microseconds of each call, and the servers' processor time per call, where it was measured.
type Times = (Vec<f64>, Option<f64>);

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let folder = tempfile::tempdir()?;
    let credentials = Credentials::make(folder.path().to_owned())?;
    let title = format!("What TLS and tokens cost ({})", machine());
    let mut report = Report::new(title, COLUMNS);
    let both = [None, Some(&credentials)];
    Box::pin(stores(args, programs, both, &mut report)).await?;
    Box::pin(pickers(args, programs, both, &mut report)).await?;
    Ok(vec![report])
}

/// Measures Score, also against the echo server, and the delay of an event through ingestor, three
/// Raft nodes and scorer.
async fn stores(
    args: &Args,
    programs: &Programs,
    both: [Option<&Credentials>; 2],
    report: &mut Report,
) -> Result<()> {
    let placement = Placement::new(args.engines, args.memberships, args.prompt_tokens);
    let asked = placement.asked();
    let (mut stores, mut callers) = (Vec::new(), Vec::new());
    for credentials in both {
        let (kvatlas, no_redis) = (&programs.kvatlas, Path::new(""));
        let store = Deployment::start(Store::Raft, kvatlas, no_redis, None, credentials).await?;
        let engines = placement.publish(&store.events).await?;
        verify(&store, &asked).await?;
        let caller = Caller::connect(store.grpc, credentials).await?;
        callers.push((caller, vec![store.scorer()?]));
        let scorer = ScorerView::connect(store.grpc, credentials).await?;
        stores.push((store, engines, scorer));
    }
    let (echo, port) = start_echo(placement.sharing()).await?;
    callers.push((Caller::connect(port, None).await?, vec![echo.id()]));
    let questions = tokens(&asked);
    let score = async |caller: &mut Caller, number: usize| {
        let question = questions[number % questions.len()].clone();
        let began = Instant::now();
        caller.score(question).await?;
        anyhow::Ok(began.elapsed())
    };
    let times = interleave(args.calls, &mut callers, score).await?;
    add_rows(report, "Score", times);

    let time = Duration::from_secs(args.seconds);
    let mut times: [Times; 2] = Default::default();
    for _ in 0..args.turns {
        for ((_, engines, scorer), (times, _)) in stores.iter_mut().zip(&mut times) {
            times.extend(delays(engines, scorer, args.rate, time).await?.1);
        }
    }
    add_rows(report, "event until an answer counts it", times);
    Ok(())
}

/// A request through Envoy, a picker that asks a scorer, and an engine that answers at once.
async fn pickers(
    args: &Args,
    programs: &Programs,
    both: [Option<&Credentials>; 2],
    report: &mut Report,
) -> Result<()> {
    let engines = echoes(4).await?;
    let addresses: Vec<_> = engines.iter().map(EchoEngine::address).collect();
    let mut ways = Vec::new();
    for credentials in both {
        let index = Index::start_with(programs, MODEL, credentials).await?;
        let manifests = Manifests::new(&addresses, Mode::Tracking);
        let mut setup = GatewaySetup::new(Pool::OriginalDst, manifests).patient();
        let scorer = index.grpc;
        setup.settings.extend(match credentials {
            None => [
                format!("epp.scorers=[\"{scorer}\"]"),
                PLAIN_PICKER.to_owned(),
            ],
            Some(credentials) => [
                format!("epp.scorers=[\"https://{scorer}\"]"),
                format!("access={}", credentials.of_caller()),
            ],
        });
        let gateway = Gateway::start(programs, &setup).await?;
        decides_by(&gateway, "tracking").await?;
        let (envoy, picker) = (&gateway.envoy.process, &gateway.picker.process);
        let processes = [envoy, picker, &index.process].map(Process::id).to_vec();
        let way = Way {
            client: Client::connect(gateway.envoy.inference).await?,
            by_load: fallbacks(gateway.picker.http).await?,
            gateway,
            _index: index,
        };
        ways.push((way, processes));
    }
    let prompts = prompts(args.prompt_tokens);
    let ask = async |way: &mut Way, number: usize| {
        let (request, _) = prompts(number);
        let began = Instant::now();
        let answer = way.client.ask(request).await?;
        ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
        anyhow::Ok(began.elapsed())
    };
    let times = interleave(args.calls, &mut ways, ask).await?;
    add_rows(report, "request through Envoy and picker", times);
    for (way, _) in &ways {
        let by_load = fallbacks(way.gateway.picker.http).await? - way.by_load;
        report.check(by_load == 0.0, || {
            format!("{by_load} requests went by load, without an answer of the scorer")
        });
    }
    Ok(())
}

struct Way {
    client: Client,
    gateway: Gateway,
    /// Requests that went by load before anything was measured.
    by_load: f64,
    _index: Index,
}

/// Makes `calls` calls on each way, alternating between ways. Each way comes with its process ids.
async fn interleave<W>(
    calls: usize,
    ways: &mut [(W, Vec<u32>)],
    mut call: impl AsyncFnMut(&mut W, usize) -> Result<Duration>,
) -> Result<Vec<Times>> {
    let mut before = Vec::new();
    for (_, processes) in &*ways {
        before.push(total_processor_seconds(processes)?);
    }
    let mut times = vec![Vec::new(); ways.len()];
    for number in 0..calls {
        for ((way, _), times) in ways.iter_mut().zip(&mut times) {
            times.push(call(way, number).await?.as_secs_f64() * 1e6);
        }
    }
    let measured = ways.iter().zip(before).zip(times);
    let measured = measured.map(|(((_, processes), before), times)| {
        let processor = (total_processor_seconds(processes)? - before) / calls as f64;
        Ok((times, Some(processor * 1e6)))
    });
    measured.collect()
}

/// Adds a row for each way. The first way is the plain one.
fn add_rows(report: &mut Report, what: &str, measured: impl IntoIterator<Item = Times>) {
    let mut plain = None;
    let ports = ["plain", "TLS and tokens", "plain, of the echo"];
    for (ports, (times, processor)) in ports.into_iter().zip(measured) {
        let times = Quantiles::of(times);
        let median = times.at(0.5);
        let plain = *plain.get_or_insert(median);
        report.row([
            what.to_owned(),
            ports.to_owned(),
            format!("{median:.0}"),
            format!("{:.0}", times.at(0.99)),
            processor.map_or_else(String::new, |micros| format!("{micros:.0}")),
            format!("{:.1}", (median / plain - 1.0) * 100.0),
        ]);
    }
}
