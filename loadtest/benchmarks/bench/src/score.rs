//! Score over the wire, compared with an echo: a server with the same messages and transport that
//! does no work.
//!
//! ```text
//!  engines ──ZMQ──▶ kvatlas standalone ◀──gRPC, HTTP── callers ──gRPC──▶ echo
//! ```
//! The rows are measured in alternating rounds, so that other load on the machine affects all
//! alike. Before anything is timed, every answer is compared with what the engines hold.

mod callers;
mod client;
mod holders;
pub(crate) mod overload;
mod prompts;
pub(crate) mod rate;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use loadtest_testbed::{Port, Server, Testbed};

use self::callers::{Api, Callers};
pub(crate) use self::client::{Requests, ScoreGrpcConnection, matched_tokens, tokens};
use self::client::{dense, queries, verify};
pub(crate) use self::prompts::{ContextPlacement, TestPrompt};
use crate::Report;
use crate::baseline::BaselineServer;
use crate::measure::{NamedSubject, measure, parse_seconds};
use crate::publishers::PublisherFleet;
use crate::quantiles::Quantiles;
use crate::store::{Deployment, StoreUnderTest};
use crate::usage::machine;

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
    #[arg(long, default_value = "2", value_parser = parse_seconds)]
    seconds: Duration,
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

struct ScoreDeployment {
    kvatlas: Deployment,
    echo: Server,
    fleet: PublisherFleet,
    prompts: Vec<TestPrompt>,
}

pub(crate) async fn run(args: &Args, program: &Path) -> Result<Vec<Report>> {
    let kvatlas = Deployment::standalone(program).await?;
    let placement = ContextPlacement::new(args.engines, args.memberships, args.tokens);
    let fleet = placement.publish(&kvatlas.events).await?;
    let prompts = placement.asked();
    verify(&kvatlas, &prompts).await?;
    let echo = BaselineServer::ScoreEcho(placement.sharing());
    let echo = echo.start(&Testbed::new(program)?).await?;
    let mut world = ScoreDeployment {
        kvatlas,
        echo,
        fleet,
        prompts,
    };
    let latencies = latencies(args, &mut world).await.context("one at a time")?;
    let forms = forms(args, &world).await.context("many at a time")?;
    drop(world);

    let replicated = Box::pin(replicated(args, program, &placement)).await;
    let [late, access] = replicated.context("with a Raft store")?;
    Ok(vec![latencies, forms, late, access])
}

/// What the engines publish during a round.
#[derive(Debug, Clone, Copy)]
enum BackgroundEventLoad {
    None,
    AtRate,
    AsFastAsTaken,
}

/// One call at a time, alternating between Score and the echo.
async fn latencies(args: &Args, world: &mut ScoreDeployment) -> Result<Report> {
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
    let rows = [
        BackgroundEventLoad::None,
        BackgroundEventLoad::AtRate,
        BackgroundEventLoad::AsFastAsTaken,
    ];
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
            BackgroundEventLoad::None => "none",
            BackgroundEventLoad::AtRate => "at a rate",
            BackgroundEventLoad::AsFastAsTaken => "as fast as taken",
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
async fn round(
    args: &Args,
    world: &mut ScoreDeployment,
    events: BackgroundEventLoad,
) -> Result<(u64, f64, Times)> {
    let time = args.seconds;
    let stop = Arc::new(AtomicBool::new(false));
    let requests = tokens(&world.prompts);
    let addresses = [world.kvatlas.grpc, world.echo.address(Port::Listen)];
    let calls = call_alternately(addresses, requests, Arc::clone(&stop));
    // On a thread of its own, so that publishing does not delay it.
    let caller = std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(calls)
    });
    let started = Instant::now();
    let sent = match events {
        BackgroundEventLoad::None => {
            tokio::time::sleep(time).await;
            0
        }
        BackgroundEventLoad::AtRate => world.fleet.send_paced(args.rate, time, |_, _| {}).await?,
        BackgroundEventLoad::AsFastAsTaken => {
            world.fleet.send_while(|_| started.elapsed() < time).await?
        }
    };
    let seconds = started.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let times = tokio::task::spawn_blocking(move || caller.join()).await?;
    let times = times.map_err(|_| anyhow!("the caller ended early"))??;
    Ok((sent, seconds, times))
}

async fn call_alternately(
    [score, echo]: [SocketAddr; 2],
    requests: Requests,
    stop: Arc<AtomicBool>,
) -> Result<Times> {
    let mut score = ScoreGrpcConnection::connect(score, None).await?;
    let mut echo = ScoreGrpcConnection::connect(echo, None).await?;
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

/// Several callers at a time, with each form of a request.
async fn forms(args: &Args, world: &ScoreDeployment) -> Result<Report> {
    let title = format!("{} callers, as much as is answered", args.callers);
    let mut report = Report::new(title, COST_COLUMNS);
    let scorer = world.kvatlas.scorer();

    for (form, api, requests) in [
        ("`tokens`", Api::Score(Port::Grpc), tokens(&world.prompts)),
        (
            "`token_ids_le`",
            Api::Score(Port::Grpc),
            dense(&world.prompts),
        ),
        (
            "`/query` in Dynamo's form",
            Api::Http(Port::Http, "/query"),
            queries(&world.prompts),
        ),
    ] {
        let calls = Callers::connect(scorer, api, None, &requests, args.callers);
        let mut sides = vec![NamedSubject::start(&format!("scorer, {form}"), calls).await?];
        if matches!(api, Api::Score(_)) {
            let calls = Callers::connect(
                &world.echo,
                Api::Score(Port::Listen),
                None,
                &requests,
                args.callers,
            );
            sides.push(NamedSubject::start(&format!("echo, {form}"), calls).await?);
        }
        add_costs(&mut report, args, &mut sides).await?;
    }
    Ok(report)
}

/// A scorer that has followed all events of a Raft store, beside one that started from a snapshot, and
/// beside one with TLS. An index is fast only where the blocks of a chain arrived in their order.
async fn replicated(
    args: &Args,
    program: &Path,
    placement: &ContextPlacement,
) -> Result<[Report; 2]> {
    let prompts = placement.asked();
    let side = async |name: &str, kvatlas: &Deployment, requests: Requests, callers: usize| {
        verify(kvatlas, &prompts).await?;
        let credentials = kvatlas.credentials.as_ref();
        let calls = Callers::connect(
            kvatlas.scorer(),
            Api::Score(Port::Grpc),
            credentials,
            &requests,
            callers,
        );
        NamedSubject::start(name, calls).await
    };

    let mut plain = Deployment::start(StoreUnderTest::Raft, Testbed::new(program)?).await?;
    let _fleet = placement.publish(&plain.events).await?;
    let protected = Deployment::start(StoreUnderTest::RaftTls, Testbed::new(program)?).await?;
    let protected_fleet = placement.publish(&protected.events).await?;

    let mut sides = [
        side("plain", &plain, tokens(&prompts), 1).await?,
        side("TLS and tokens", &protected, tokens(&prompts), 1).await?,
    ];
    let mut access = Report::new(
        "Scorers of two Raft stores, one caller, `tokens`",
        COST_COLUMNS,
    );
    add_costs(&mut access, args, &mut sides).await?;
    drop((protected, protected_fleet));

    let first = side("followed all events", &plain, dense(&prompts), args.callers).await?;
    let added = plain.add_scorer("late-scorer").await?;
    added.context("no further scorer")?.ready().await?;
    let second = side(
        "started from a snapshot",
        &plain,
        dense(&prompts),
        args.callers,
    )
    .await?;
    let mut late = Report::new(
        "Two scorers of one Raft store, `token_ids_le`",
        COST_COLUMNS,
    );
    add_costs(&mut late, args, &mut [first, second]).await?;

    Ok([late, access])
}

const COST_COLUMNS: &[&str] = &[
    "called",
    "requests per processor second",
    "us of the server",
    "p50 us",
    "p99 us",
];

/// Callers share the cores with the server, so a rate is per second of the server's own CPU time.
async fn add_costs(
    report: &mut Report,
    args: &Args,
    sides: &mut [NamedSubject<Callers>],
) -> Result<()> {
    let time = args.seconds * u32::try_from(args.turns * sides.len())?;
    let costs = measure(sides, time).await?;

    for (side, cost) in sides.iter().zip(costs) {
        let cpu_seconds = cost.cpu_seconds_per_operation();
        report.row([
            side.name.clone(),
            format!("{:.0}", 1.0 / cpu_seconds),
            format!("{:.0}", cpu_seconds * 1e6),
            format!("{:.0}", cost.latency_seconds.at(0.5) * 1e6),
            format!("{:.0}", cost.latency_seconds.at(0.99) * 1e6),
        ]);
    }
    Ok(())
}
