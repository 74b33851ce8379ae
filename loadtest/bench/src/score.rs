//! Score over the wire, compared with an echo: a server with the same messages and transport that
//! does no work.
//!
//! ```text
//!  engines ──ZMQ──▶ kvatlas standalone ◀──gRPC, HTTP── callers ──gRPC──▶ echo
//! ```
//! The rows are measured in alternating rounds, so that other load on the machine affects all
//! alike. Before anything is timed, every answer is compared with what the engines hold.

mod client;
mod echo;
mod late;
mod prompts;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use loadtest_engines::{Process, Program, free_port, wait_for_port};

pub(crate) use self::client::{Caller, Requests, matched_tokens, tokens, verify};
pub(crate) use self::echo::{EchoArgs, serve_echo};
pub(crate) use self::prompts::{Placement, TestPrompt};
use crate::Report;
use crate::publishers::Fleet;
use crate::quantiles::Quantiles;
use crate::store::Deployment;
use crate::usage::{machine, processor_seconds};

/// The pause after a round, in which the index applies what was sent.
const DRAIN: Duration = Duration::from_secs(1);

/// What is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Engines that publish.
    #[arg(long, default_value_t = 64)]
    engines: usize,
    /// Memberships of the index, about.
    #[arg(long, default_value_t = 1_000_000)]
    memberships: usize,
    /// Tokens of a prompt: whole blocks of 16.
    #[arg(long, default_value_t = 7_200)]
    tokens: usize,
    /// Seconds of every turn.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Turns of every row.
    #[arg(long, default_value_t = 4)]
    turns: usize,
    /// Callers at a time, where as much is asked as is answered.
    #[arg(long, default_value_t = 8)]
    callers: usize,
    /// Block events per second, in the row that has a rate.
    #[arg(long, default_value_t = 500_000.0)]
    rate: f64,
}

struct World {
    kvatlas: Deployment,
    echo: Process,
    echo_port: u16,
    fleet: Fleet,
    prompts: Vec<TestPrompt>,
}

pub(crate) async fn run(args: &Args, program: &Path) -> Result<Vec<Report>> {
    let kvatlas = Deployment::standalone(program).await?;
    let placement = Placement::new(args.engines, args.memberships, args.tokens);
    let fleet = placement.publish(&kvatlas.events).await?;
    let prompts = placement.asked();
    verify(&kvatlas, &prompts).await?;
    let (echo, echo_port) = start_echo(placement.sharing()).await?;
    let mut world = World {
        kvatlas,
        echo,
        echo_port,
        fleet,
        prompts,
    };
    let latencies = latencies(args, &mut world).await.context("one at a time")?;
    let rates = rates(args, &world).await.context("many at a time")?;
    drop(world);

    let late = late::compare(args, program, &placement).await;
    Ok(vec![latencies, rates, late.context("a late scorer")?])
}

/// Starts an echo whose answers have this many endpoints. Also returns its port.
pub(crate) async fn start_echo(endpoints: usize) -> Result<(Process, u16)> {
    let port = free_port().await?;
    let args = format!("score-echo --port {port} --endpoints {endpoints}");
    let echo = Program::without_log(&std::env::current_exe()?, "echo", &args).start()?;
    wait_for_port(port, Duration::from_secs(60)).await?;
    Ok((echo, port))
}

/// What the engines publish during a round.
#[derive(Debug, Clone, Copy)]
enum Events {
    None,
    AtRate,
    AsFastAsTaken,
}

/// One call at a time, alternating between Score and the echo.
async fn latencies(args: &Args, world: &mut World) -> Result<Report> {
    let title = format!(
        "One call at a time, prompts of {} tokens, {} engines ({})",
        args.tokens,
        args.engines,
        machine()
    );
    let columns = [
        "events",
        "block events/s",
        "Score p50 us",
        "Score p99 us",
        "echo p50 us",
        "echo p99 us",
    ];
    let mut report = Report::new(title, &columns);
    let rows = [Events::None, Events::AtRate, Events::AsFastAsTaken];
    let mut sums = rows.map(|_| (0, 0.0, Times::default()));
    for _ in 0..args.turns {
        for (events, (sent, seconds, times)) in rows.iter().zip(&mut sums) {
            let (published, took, round) = round(args, world, *events).await?;
            *sent += published;
            *seconds += took;
            times.0.extend(round.0);
            times.1.extend(round.1);
            tokio::time::sleep(DRAIN).await;
        }
    }
    for (events, (sent, seconds, times)) in rows.into_iter().zip(sums) {
        let (score, echo) = (Quantiles::of(times.0), Quantiles::of(times.1));
        let figures = [score.at(0.5), score.at(0.99), echo.at(0.5), echo.at(0.99)];
        let name = match events {
            Events::None => "none",
            Events::AtRate => "at a rate",
            Events::AsFastAsTaken => "as fast as taken",
        };
        let rate = format!("{:.0}", sent as f64 / seconds);
        let figures = figures.map(|micros| format!("{micros:.0}"));
        report.row([name.to_owned(), rate].into_iter().chain(figures));
    }
    Ok(report)
}

/// Microseconds of each call to Score, and to the echo.
type Times = (Vec<f64>, Vec<f64>);

/// Returns the block events sent, the seconds taken, and the times of the calls.
async fn round(args: &Args, world: &mut World, events: Events) -> Result<(u64, f64, Times)> {
    let time = Duration::from_secs_f64(args.seconds);
    let stop = Arc::new(AtomicBool::new(false));
    let requests = tokens(&world.prompts);
    let ports = [world.kvatlas.grpc, world.echo_port];
    let calls = call_alternately(ports, requests, Arc::clone(&stop));
    // On a thread of its own, so that publishing does not delay it.
    let caller = std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(calls)
    });
    let started = Instant::now();
    let sent = match events {
        Events::None => {
            tokio::time::sleep(time).await;
            0
        }
        Events::AtRate => world.fleet.send_paced(args.rate, time, |_, _| {}).await?,
        Events::AsFastAsTaken => world.fleet.send_while(|_| started.elapsed() < time).await?,
    };
    let seconds = started.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let times = tokio::task::spawn_blocking(move || caller.join()).await?;
    let times = times.map_err(|_| anyhow!("the caller ended early"))??;
    Ok((sent, seconds, times))
}

async fn call_alternately(
    [score, echo]: [u16; 2],
    requests: Requests,
    stop: Arc<AtomicBool>,
) -> Result<Times> {
    let mut score = Caller::connect(score, None).await?;
    let mut echo = Caller::connect(echo, None).await?;
    let mut times = Times::default();
    for request in requests.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        for (caller, times) in [(&mut score, &mut times.0), (&mut echo, &mut times.1)] {
            let started = Instant::now();
            caller.score(request.clone()).await?;
            times.push(started.elapsed().as_secs_f64() * 1e6);
        }
    }
    Ok(times)
}

/// Throughput with several callers. They share the cores with the server, so the figure is requests
/// per second of the server's own processor time.
async fn rates(args: &Args, world: &World) -> Result<Report> {
    let (kvatlas, echo) = (world.kvatlas.scorer()?, world.echo.id());
    let (grpc, http, echo_port) = (world.kvatlas.grpc, world.kvatlas.http, world.echo_port);
    let (tokens, dense) = (tokens(&world.prompts), client::dense(&world.prompts));
    let queries = client::queries(&world.prompts);
    let mut rows = [
        ("Score, `tokens`", kvatlas, grpc, Arc::clone(&tokens)),
        ("Score, `token_ids_le`", kvatlas, grpc, Arc::clone(&dense)),
        ("`/query`, Dynamo's form", kvatlas, http, queries),
        ("echo, `tokens`", echo, echo_port, tokens),
        ("echo, `token_ids_le`", echo, echo_port, dense),
    ]
    .map(|row| (row, 0_u64, 0.0));
    let time = Duration::from_secs_f64(args.seconds);
    for _ in 0..args.turns {
        for ((name, process, port, requests), answered, processor) in &mut rows {
            let before = processor_seconds(*process)?;
            let calls = client::call_for(*port, requests, args.callers, time).await;
            *answered += calls.with_context(|| (*name).to_owned())?;
            *processor += processor_seconds(*process)? - before;
        }
    }
    let title = format!("{} callers, as much as is answered", args.callers);
    let columns = [
        "request",
        "requests per processor second",
        "us of the server",
    ];
    let mut report = Report::new(title, &columns);
    for ((name, ..), answered, processor) in rows {
        let rate = answered as f64 / processor;
        let figures = [format!("{rate:.0}"), format!("{:.0}", 1e6 / rate)];
        report.row([name.to_owned()].into_iter().chain(figures));
    }
    Ok(report)
}
