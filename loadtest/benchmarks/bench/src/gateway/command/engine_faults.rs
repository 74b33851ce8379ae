//! Tests outage detection for engines whose HTTP server keeps answering, behind the gateway and Envoy.
//!
//! In a real outage, an engine must get only trial requests after 5 s (stalled: 20 s), and must be used
//! again once it recovers. Behind the gateway at most three requests may get an error.
//!
//! Under traffic that only looks like an outage, such as one client's bad requests, all engines must
//! stay up.
//!
//! One of three engines fails while six clients send requests. The clients time out after 8 s.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use loadtest_testbed::{LIMIT, eventually, retry_promptly};
use serde_json::json;
use simulator::{EngineSim, Faults};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, raw, text};
use crate::gateway::{Client, FrontEnd, InjectedOutage, Programs, Stack, post, with_header};
use crate::report::name_of;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The outages of one engine, each in a run of its own. Without a value: none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = InjectedOutage::value_variants().to_vec())]
    outages: Vec<InjectedOutage>,
    /// Traffic that must take no engine out, each in a run of its own. Without a value: none.
    #[arg(long, alias = "troubles", value_delimiter = ',', num_args = 0.., value_enum, default_values_t = FalseAlarmTraffic::value_variants().to_vec())]
    false_alarms: Vec<FalseAlarmTraffic>,
    /// What outages and false alarms are tried with.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = [FrontEnd::Gateway, FrontEnd::Envoy])]
    front_ends: Vec<FrontEnd>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FalseAlarmTraffic {
    /// A client sends only requests that engines refuse with 400 or 404.
    BadRequests,
    /// A client sends only requests that every engine fails with 500.
    FailingRequests,
    /// An engine computes one prompt for half a minute.
    LongPrompt,
}

const ENGINES: usize = 3;
const CONNECTIONS: u64 = 6;

/// Between an answer and the connection's next request.
const THINKING: Duration = Duration::from_millis(200);

/// After this time a client gives its request and its connection up.
const PATIENCE: Duration = Duration::from_secs(8);

/// How long an engine is watched after the time to notice its outage, and how long bad clients send.
const WATCHED: Duration = Duration::from_secs(10);

/// Single requests that may try a failing or stalled engine during [`WATCHED`].
const PROBES_MAX: u64 = 3;

/// Requests that may get an error for each engine that breaks.
const FAILED_MAX: u64 = 3;

const POISON: &str = "poison";
const LONG_PROMPT_TOKENS: usize = 50_000;
const POLL: Duration = Duration::from_millis(100);

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let title = format!("One of {ENGINES} engines is out, {CONNECTIONS} kept connections");
    let columns = [
        "front end",
        "outage",
        "state",
        "noticed s",
        "requests before",
        "requests after",
        "answered",
        "failed",
        "given up",
        "back s",
    ];
    let mut outages = Report::new(title, &columns);
    let columns = [
        "front end",
        "trouble",
        "seconds",
        "states",
        "answered",
        "failed",
        "given up",
    ];
    let mut false_alarms = Report::new("No engine is out", &columns);
    for front_end in &args.front_ends {
        for outage in &args.outages {
            measure_outage(programs, *front_end, *outage, &mut outages).await?;
        }
        for false_alarm in &args.false_alarms {
            measure_false_alarm(programs, *front_end, *false_alarm, &mut false_alarms).await?;
        }
    }
    Ok(vec![outages, false_alarms])
}

async fn measure_outage(
    programs: &Programs,
    front_end: FrontEnd,
    outage: InjectedOutage,
    report: &mut Report,
) -> Result<()> {
    let (stack, load) = under_load(programs, front_end, outage.needs_development()).await?;
    let busiest = stack.engines.iter().max_by_key(|engine| requests(engine));
    let engine = busiest.unwrap_or(&stack.engines[0]);
    let limit = Duration::from_secs(if outage == InjectedOutage::Stalled {
        20
    } else {
        5
    });

    outage.begin(engine).await?;
    let began = Instant::now();
    let at_first = requests(engine);
    let mut at_limit = at_first;
    let mut noticed = None;
    while began.elapsed() < limit + WATCHED {
        let arrived = requests(engine);
        if began.elapsed() < limit {
            at_limit = arrived;
        }
        if noticed.is_none() && stack.state(engine).await? != "up" {
            noticed = Some(began.elapsed());
        }
        sleep(POLL).await;
    }
    let state = stack.state(engine).await?;
    let at_last = requests(engine);

    outage.end(engine).await?;
    let ended = Instant::now();
    let is_back = async || {
        let is_used = requests(engine) > at_last;
        ensure!(
            is_used && stack.state(engine).await? == "up",
            "the engine has not returned"
        );
        Ok(())
    };
    let back = retry_promptly(LIMIT, is_back).await;
    let back = back.ok().map(|()| ended.elapsed());

    let [answered, failed, given_up] = load.counts();
    let late = at_last - at_limit;
    let names = [name_of(&front_end), name_of(&outage)];
    let run = names.join(", ");
    let counts = [at_limit - at_first, late, answered, failed, given_up];
    let row = names.into_iter().chain([state, seconds(noticed)]);
    report.row(
        row.chain(counts.map(|count| count.to_string()))
            .chain([seconds(back)]),
    );

    report.check(noticed.is_some_and(|after| after <= limit), || {
        format!("{run}: not noticed within {limit:?}")
    });
    let allowed = if outage.is_announced() { 0 } else { PROBES_MAX };
    report.check(late <= allowed, || {
        format!("{run}: the engine got {late} requests after {limit:?}")
    });
    // Envoy does not send a request again after a 500, so each probe fails there.
    report.check(front_end == FrontEnd::Envoy || failed <= FAILED_MAX, || {
        format!("{run}: {failed} requests failed")
    });
    report.check(back.is_some(), || {
        format!("{run}: the engine was not used again")
    });
    Ok(())
}

async fn measure_false_alarm(
    programs: &Programs,
    front_end: FrontEnd,
    false_alarm: FalseAlarmTraffic,
    report: &mut Report,
) -> Result<()> {
    let (stack, load) = under_load(programs, front_end, false).await?;
    for engine in &stack.engines {
        engine.set_faults(Faults {
            fail_containing: Some(POISON.to_owned()),
            ..Faults::default()
        });
    }

    let began = Instant::now();
    let mut states = BTreeSet::new();
    let mut causing = JoinSet::from_iter([cause(false_alarm, stack.address)]);
    let caused = loop {
        for engine in &stack.engines {
            states.insert(stack.state(engine).await?);
        }
        if let Ok(Some(caused)) = timeout(POLL, causing.join_next()).await {
            break caused?;
        }
    };

    let counts @ [_, failed, _] = load.counts();
    let names = [name_of(&front_end), name_of(&false_alarm)];
    let run = names.join(", ");
    let states = Vec::from_iter(states).join(" ");

    if let Err(error) = caused {
        report.finding(format!("{run}: {error:#}"));
    }
    report.check(states == "up", || format!("{run}: engines were {states}"));
    report.check(failed == 0, || {
        format!("{run}: {failed} good requests failed")
    });
    let row = names
        .into_iter()
        .chain([seconds(Some(began.elapsed())), states]);
    report.row(row.chain(counts.map(|count| count.to_string())));
    Ok(())
}

async fn cause(false_alarm: FalseAlarmTraffic, address: SocketAddr) -> Result<()> {
    if false_alarm == FalseAlarmTraffic::LongPrompt {
        let request = Stack::question(&text(LONG_PROMPT_TOKENS, 0));
        let answer = Client::once(address, request).await?;
        ensure!(
            answer.status == 200,
            "the long prompt got {}",
            answer.status
        );
        return Ok(());
    }

    let began = Instant::now();
    let mut number = 0;
    while began.elapsed() < WATCHED {
        number += 1;
        let messages = json!([{"role": "user", "content": text(20, number)}]);
        let request = match (false_alarm, number % 4) {
            (FalseAlarmTraffic::FailingRequests, _) => {
                Stack::question(&format!("{number} {POISON}"))
            }
            (_, 0) => raw("{\"messages\": ["),
            (_, 1) => post(
                HOST,
                CHAT,
                &json!({"model": "nobody", "messages": messages}),
            ),
            (_, 2) => post(
                HOST,
                CHAT,
                &json!({"model": MODEL, "messages": messages, "max_tokens": 1 << 30}),
            ),
            _ => with_header(Stack::question("Hi"), "x-data-parallel-rank", "9"),
        };
        let answer = Client::once(address, request).await?;
        ensure!(answer.status != 200, "bad request {number} was served");
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Returns when all engines are up and conversations have found their engines.
async fn under_load(
    programs: &Programs,
    front_end: FrontEnd,
    development: bool,
) -> Result<(Stack, BackgroundClients)> {
    let stack = Stack::start(programs, front_end, ENGINES, |config| {
        config.speed = 1.0;
        config.development = development;
    });
    let stack = stack.await?;
    for engine in &stack.engines {
        let is_up = async || Ok((stack.state(engine).await? == "up").then_some(()));
        eventually("an engine that is up", is_up).await?;
    }
    let load = BackgroundClients::start(stack.address);
    let is_warm = async || Ok((load.counts()[0] >= 5 * CONNECTIONS).then_some(()));
    eventually("the first answers", is_warm).await?;
    Ok((stack, load))
}

/// Clients that ask a question of their own conversation and a new one by turns, until dropped.
struct BackgroundClients {
    /// Answered, failed, given up.
    counts: Arc<[AtomicU64; 3]>,
    _clients: JoinSet<()>,
}

impl BackgroundClients {
    fn start(address: SocketAddr) -> Self {
        let counts = Arc::<[AtomicU64; 3]>::default();
        let client = |connection| keep_asking(address, connection, Arc::clone(&counts));
        Self {
            _clients: (0..CONNECTIONS).map(client).collect(),
            counts,
        }
    }

    fn counts(&self) -> [u64; 3] {
        self.counts
            .each_ref()
            .map(|count| count.load(Ordering::Relaxed))
    }
}

async fn keep_asking(address: SocketAddr, connection: u64, counts: Arc<[AtomicU64; 3]>) {
    let [answered, failed, given_up] = &*counts;
    let mut kept = None;
    for number in 0..u32::MAX {
        let context = match number % 2 {
            0 => text(500, connection + 1),
            _ => text(100, rand::random()),
        };
        let asked = timeout(PATIENCE, async {
            let mut client = match kept.take() {
                Some(client) => client,
                None => Client::connect(address).await?,
            };
            let answer = client
                .ask(Stack::question(&format!("{context} {number}")))
                .await?;
            kept = Some(client);
            anyhow::Ok(answer.status == 200)
        });
        let count = match asked.await {
            Ok(Ok(true)) => answered,
            Ok(_) => failed,
            Err(_) => given_up,
        };
        count.fetch_add(1, Ordering::Relaxed);
        sleep(THINKING).await;
    }
}

fn requests(engine: &EngineSim) -> u64 {
    engine.stats().requests
}

fn seconds(time: Option<Duration>) -> String {
    time.map_or_else(
        || "never".to_owned(),
        |time| format!("{:.1}", time.as_secs_f64()),
    )
}
