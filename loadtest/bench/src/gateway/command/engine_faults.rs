//! Engines behind `kvatlas gateway` are killed, started again and hung at random, under load.
//!
//! While another engine works, no request may fail before its first byte, unless its engine hangs
//! for too long. A request may be computed twice only if its engine died. A hung engine keeps its
//! requests and gets no new ones.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use loadtest_engines::{free_port, loopback};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::net::TcpListener;
use tokio::sync::watch::{self, error::RecvError};
use tokio::task::JoinSet;

use crate::Report;
use crate::gateway::client::full;
use crate::gateway::command::engine_states;
use crate::gateway::command::world::{CHAT, HOST, said};
use crate::gateway::echo::serve;
use crate::gateway::{
    Answer, Body, Client, Failure, Feeder, GatewayProcess, Programs, lock, post, with_header,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 4)]
    engines: usize,
    /// Connections, each with a request under way all the time.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// How long engines are killed and hung; 0 leaves this part out.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Decides which faults there are, and when.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    states: engine_states::Args,
}

/// The gateway's limit on silence. Some engines hang for longer.
const SILENCE: &str = "gateway.silence_timeout=9s";
const HANG_MS: std::ops::Range<u64> = 100..15_000;

/// Between two faults, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 20..600;

/// Further mistakes are only counted.
const FINDINGS_MAX: usize = 5;

/// Time to the head of an answer, and to each of its events.
const STEP: Duration = Duration::from_millis(20);

/// Events of an answer before the last one.
const EVENTS: usize = 3;

/// How long after an engine has begun to hang it may get requests: the gateway looks at
/// engines every 2 s, and waits 3 s for an answer.
const NOTICED_WITHIN: Duration = Duration::from_secs(7);

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let mut reports = Vec::new();
    if args.seconds > 0 {
        reports.push(kill_and_hang(args, programs).await?);
    }
    reports.extend(engine_states::run(&args.states, programs).await?);
    Ok(reports)
}

async fn kill_and_hang(args: &Args, programs: &Programs) -> Result<Report> {
    let computations = SharedComputations::default();
    let mut engines = Vec::new();
    for number in 0..args.engines {
        engines.push(Engine::start(number, &computations).await?);
    }
    let addresses: Vec<_> = engines.iter().map(|engine| engine.address).collect();
    let gateway = GatewayProcess::start(&programs.kvatlas, &addresses, &[], &[SILENCE]).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for connection in 0..args.connections {
        let (computations, stop) = (Arc::clone(&computations), Arc::clone(&stop));
        let address = gateway.address;
        clients.spawn(async move {
            let (mut client, mut number) = (None, 0);
            while !stop.load(Ordering::Relaxed) {
                let request = format!("{connection}-{number}");
                number += 1;
                let asked = ask(&mut client, address, &request).await;
                record_outcome(&mut lock(&computations), &request, &asked);
            }
        });
    }
    let faults = faults(args, &mut engines).await?;
    stop.store(true, Ordering::Relaxed);
    clients.join_all().await;
    let columns = ["complete", "broken off", "given up", "killed", "hung"];
    let mut report = Report::new(format!("{} engines with faults", args.engines), &columns);
    let computations = lock(&computations);
    let ended = [
        computations.complete,
        computations.broken_off,
        computations.silent,
    ];
    report.row(ended.iter().chain(&faults).map(u64::to_string));
    report.check(computations.complete > 0, || {
        "nothing was answered".to_owned()
    });
    let mistakes = &computations.mistakes;
    for mistake in mistakes.iter().take(FINDINGS_MAX) {
        report.finding(mistake);
    }
    report.check(mistakes.len() <= FINDINGS_MAX, || {
        format!("{} in all", mistakes.len())
    });
    Ok(report)
}

/// Kills and hangs engines, but never the last working one. Returns the numbers of kills and hangs,
/// with all engines working again.
async fn faults(args: &Args, engines: &mut [Engine]) -> Result<[u64; 2]> {
    let mut random = SmallRng::seed_from_u64(args.seed);
    let until = Instant::now() + Duration::from_secs(args.seconds);
    let (mut killed, mut hung) = (0, 0);
    let mut hang_ends = vec![Instant::now(); engines.len()];
    while Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        for (engine, end) in engines.iter().zip(&hang_ends) {
            if engine.hangs() && *end <= Instant::now() {
                engine.set_hangs(false);
            }
        }
        let works = |engine: &Engine| !engine.is_dead() && !engine.hangs();
        let working = engines.iter().filter(|engine| works(engine)).count();
        let chosen = random.random_range(0..engines.len());
        let engine = &mut engines[chosen];
        if working == 1 && works(engine) {
            continue;
        }
        if engine.is_dead() {
            engine.start_again().await?;
        } else if engine.hangs() || random.random_ratio(2, 3) {
            engine.kill().await;
            killed += 1;
        } else {
            engine.set_hangs(true);
            hang_ends[chosen] =
                Instant::now() + Duration::from_millis(random.random_range(HANG_MS));
            hung += 1;
        }
    }
    for engine in engines {
        engine.set_hangs(false);
        if engine.is_dead() {
            engine.start_again().await?;
        }
    }
    Ok([killed, hung])
}

/// Returns the status, and whether the answer was complete.
async fn ask(
    client: &mut Option<Client>,
    address: SocketAddr,
    id: &str,
) -> Result<(StatusCode, bool)> {
    let request = with_header(post(HOST, CHAT, &said(id)), "x-request-id", id);
    let mut connection = match client.take() {
        Some(connection) => connection,
        None => Client::connect(address).await?,
    };
    let response = connection.send(request).await?;
    let status = response.status();
    let answer = Answer::read(response).await;
    let is_whole = answer.is_ok_and(|answer| answer.text().ends_with("[DONE]\n\n"));
    if is_whole {
        *client = Some(connection);
    }
    Ok((status, is_whole))
}

/// Counts a request, or notes what is wrong with its answer.
fn record_outcome(
    computations: &mut Computations,
    request: &str,
    asked: &Result<(StatusCode, bool)>,
) {
    let computation = computations.by_request.get(request).copied();
    let computation = computation.unwrap_or_default();
    match asked {
        Ok((StatusCode::OK, true)) => computations.complete += 1,
        Ok((StatusCode::OK, false)) if computation.was_killed || computation.has_hung => {
            computations.broken_off += 1;
        }
        Ok((StatusCode::GATEWAY_TIMEOUT, _)) if computation.has_hung => computations.silent += 1,
        _ => {
            let mistake = format!("{request} ended with {asked:?}: {computation:?}");
            computations.mistakes.push(mistake);
        }
    }
}

/// What became of a request at the engine that got it last.
#[derive(Debug, Clone, Copy, Default)]
struct Computation {
    engine: usize,
    is_over: bool,
    was_killed: bool,
    has_hung: bool,
}

/// What engines have computed, how requests ended, and what went wrong.
#[derive(Debug, Default)]
struct Computations {
    by_request: HashMap<String, Computation>,
    mistakes: Vec<String>,
    /// Requests that were answered.
    complete: u64,
    /// Requests that broke off after the first byte, because their engine was killed or hung.
    broken_off: u64,
    /// Requests that the gateway timed out on a hung engine.
    silent: u64,
}

impl Computations {
    fn begin(&mut self, request: &str, engine: usize, hangs_since: Option<Instant>) {
        let hangs_for = hangs_since.map(|since| since.elapsed());
        if hangs_for.is_some_and(|time| time > NOTICED_WITHIN) {
            let mistake = format!("{request} was sent to engine {engine}, which hangs");
            self.mistakes.push(mistake);
        }
        let computation = Computation {
            engine,
            has_hung: hangs_since.is_some(),
            ..Computation::default()
        };
        let before = self.by_request.insert(request.to_owned(), computation);
        if let Some(before) = before.filter(|before| !before.was_killed) {
            let mistake = format!("{request} was computed twice: {before:?}, {computation:?}");
            self.mistakes.push(mistake);
        }
    }

    fn change(&mut self, engine: usize, change: impl Fn(&mut Computation)) {
        let all = self.by_request.values_mut();
        all.filter(|computation| computation.engine == engine && !computation.is_over)
            .for_each(change);
    }
}

type SharedComputations = Arc<Mutex<Computations>>;

/// An engine that can be killed, started again and hung. Ends when dropped.
struct Engine {
    number: usize,
    address: SocketAddr,
    computations: SharedComputations,
    hangs_since: watch::Sender<Option<Instant>>,
    /// Empty while the engine is dead.
    serving: JoinSet<()>,
}

impl Engine {
    async fn start(number: usize, computations: &SharedComputations) -> Result<Self> {
        let mut engine = Self {
            number,
            address: loopback(free_port().await?),
            computations: Arc::clone(computations),
            hangs_since: watch::Sender::new(None),
            serving: JoinSet::new(),
        };
        engine.start_again().await?;
        Ok(engine)
    }

    async fn start_again(&mut self) -> Result<()> {
        let listener = TcpListener::bind(self.address).await?;
        let process = Process {
            number: self.number,
            computations: Arc::clone(&self.computations),
            hangs_since: self.hangs_since.subscribe(),
        };
        let answer = move |request| process.clone().answer(request);
        self.serving.spawn(serve(listener, answer));
        Ok(())
    }

    /// Cuts all connections and refuses new ones.
    async fn kill(&mut self) {
        {
            let mut computations = lock(&self.computations);
            computations.change(self.number, |computation| computation.was_killed = true);
            // Dropping the old sender keeps the `Process` from recording anything more.
            self.hangs_since = watch::Sender::new(None);
        }
        self.serving.shutdown().await;
    }

    /// A hung engine accepts requests but makes no progress.
    fn set_hangs(&self, hangs: bool) {
        if hangs {
            let mut computations = lock(&self.computations);
            computations.change(self.number, |computation| computation.has_hung = true);
        }
        self.hangs_since.send_replace(hangs.then(Instant::now));
    }

    fn is_dead(&self) -> bool {
        self.serving.is_empty()
    }

    fn hangs(&self) -> bool {
        self.hangs_since.borrow().is_some()
    }
}

/// One run of an engine, until it is killed.
#[derive(Clone)]
struct Process {
    number: usize,
    computations: SharedComputations,
    /// Closed when the engine is killed.
    hangs_since: watch::Receiver<Option<Instant>>,
}

impl Process {
    async fn answer(mut self, request: Request<Incoming>) -> Result<Response<Body>, Failure> {
        let id = request.headers().get("x-request-id").cloned();
        let id = id.and_then(|id| Some(id.to_str().ok()?.to_owned()));
        let is_chat = request.method() == http::Method::POST;
        if request.into_body().collect().await.is_err() || !is_chat {
            self.wait_while_hung().await?;
            return Ok(Response::new(full("{}")));
        }
        let id = id.unwrap_or_default();
        {
            let mut computations = lock(&self.computations);
            self.hangs_since.has_changed()?;
            let hangs_since = *self.hangs_since.borrow();
            computations.begin(&id, self.number, hangs_since);
        }
        self.step().await?;
        let (feeder, body) = Feeder::body();
        tokio::spawn(async move {
            for event in 0..EVENTS {
                let event = format!("data: {{\"event\":{event},\"choices\":[]}}\n\n");
                if self.step().await.is_err() || feeder.send(event).await.is_err() {
                    return;
                }
            }
            if feeder.send("data: [DONE]\n\n").await.is_ok()
                && let Some(done) = lock(&self.computations).by_request.get_mut(&id)
            {
                done.is_over = true;
            }
        });
        let mut response = Response::new(body);
        let events = HeaderValue::from_static("text/event-stream");
        response.headers_mut().insert("content-type", events);
        Ok(response)
    }

    async fn step(&mut self) -> Result<(), RecvError> {
        tokio::time::sleep(STEP).await;
        self.wait_while_hung().await
    }

    /// Waits while the engine hangs. Fails once it is dead.
    async fn wait_while_hung(&mut self) -> Result<(), RecvError> {
        self.hangs_since.wait_for(Option::is_none).await.map(drop)
    }
}
