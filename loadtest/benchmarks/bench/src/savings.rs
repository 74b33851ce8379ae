//! Checks the figures of `kvatlas report` and the cache-miss causes of `kvatlas why` against what
//! simulated engines really did.
//!
//! | table | processes | truth |
//! |---|---|---|
//! | causes | two gateways in turn, two scorers | every token id, and every change of the caches |
//! | round robin | a standalone that only listens | the same |
//! | more cache | a gateway, with `--trace` | a run with that much cache |

pub(crate) mod traffic;
mod truth;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::{Port, Role, Server, Testbed, eventually, loopback, raft_store, start_all};
use serde_json::{Value, json};
use simulator::engine::{CacheEvent, VllmVersion};
use simulator::{EngineSim, EventsEndpoint};
use tokio::task::JoinSet;
use traffic::Traffic;
use truth::{CAUSES, GroundTruth};

use crate::Report;
use crate::fleet::Trace;
use crate::gateway::command::world::{HOST, MODEL};
use crate::gateway::{Client, TOKENIZER, post, start_engines};

const BLOCK_TOKENS: usize = 16;
const ENGINES: usize = 4;
const CACHE_TOKENS: usize = 48_000;

/// A trace's blocks of 512 tokens become blocks of 16. So these are 307,200 of its tokens.
const TRACE_CACHE_TOKENS: usize = 9_600;
const TRACE_ENGINES: usize = 8;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Conversations of each of 16 users.
    #[arg(long, default_value_t = 12)]
    conversations: usize,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Instead, compare predicted hit rates with runs of a trace in Mooncake's format.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// The multiples of the cache with which the trace is run, of 2, 4 and 8.
    #[arg(long, default_value = "4", value_delimiter = ',', requires = "trace")]
    times: Vec<usize>,
}

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    Ok(match &args.trace {
        Some(path) => {
            vec![
                more_cache(
                    kvatlas,
                    Trace::read(path, Some(crate::fleet::BLOCK_TOKENS))?.into(),
                    &args.times,
                )
                .await?,
            ]
        }
        None => vec![
            causes(args, kvatlas).await?,
            round_robin(args, kvatlas).await?,
        ],
    })
}

/// Engines, and the test bed of the processes around them.
struct SavingsTestbed {
    engines: Vec<EngineSim>,
    truth: Arc<Mutex<GroundTruth>>,
    bed: Testbed,
}

impl SavingsTestbed {
    async fn new(kvatlas: &Path, engines: usize, tokens: usize, speed: f64) -> Result<Self> {
        let truth = Arc::<Mutex<GroundTruth>>::default();
        let engines = start_engines(engines, MODEL, |config| {
            let truth = Arc::clone(&truth);
            let follow = move |engine: &str, events: &[CacheEvent]| {
                let mut truth = truth.lock().unwrap_or_else(PoisonError::into_inner);
                truth.follow(engine, events);
            };
            // A trace needs no causes.
            if tokens == CACHE_TOKENS {
                config.on_step = Some(Arc::new(follow));
            }
            let engine = &mut config.engine;
            (engine.generation, engine.block_size) = (VllmVersion::V0_32, BLOCK_TOKENS);
            (engine.kv_tokens, engine.max_model_len) = (tokens, tokens - BLOCK_TOKENS);
            config.events = Some(EventsEndpoint::Bind(loopback(0)));
            (config.replay, config.has_topic, config.speed) = (Some(loopback(0)), false, speed);
        });
        Ok(Self {
            engines: engines.await?,
            truth,
            bed: Testbed::new(kvatlas)?,
        })
    }

    /// Starts a store of one node.
    async fn start_store(&self) -> Result<Vec<Server>> {
        let mut nodes = self.bed.raft_nodes(1).await?;
        start_all(&mut nodes).await?;
        Ok(nodes)
    }

    /// Starts a role, with `settings` beside the model and the engines.
    async fn start(&self, name: &str, role: Role, settings: Value) -> Result<Server> {
        let mut server = self.bed.server(name, role).await?;
        server.args([format!("--model={MODEL}={TOKENIZER}")]);
        if role != Role::Scorer {
            server.flags("--endpoint", self.engines.iter().map(EngineSim::address));
            // A busy machine then decides as an idle one.
            server.flags(
                "--set",
                ["epp.scorer_timeout=60s", "epp.serve.decision_timeout=90s"],
            );
        }

        server.set(settings).start().await?;
        Ok(server)
    }

    /// Sends each engine new prompts until the scorer counts one of them.
    async fn until_counted(&self, scorer: &Server) -> Result<()> {
        let mut token = 0;
        for engine in &self.engines {
            let before = settled(scorer).await?["events"]["computed_tokens"].take();
            eventually("counted events", async || {
                token += 1;
                complete(
                    &mut Client::connect(engine.address()).await?,
                    vec![token; 17],
                    1,
                )
                .await?;
                Ok((settled(scorer).await?["events"]["computed_tokens"] != before).then_some(()))
            })
            .await?;
        }
        Ok(())
    }
}

/// The fleet's sums, once they have stayed the same for a moment.
async fn settled(scorer: &Server) -> Result<Value> {
    let mut last = Value::Null;
    eventually("sums that stay", async || {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        let fleet = scorer.get_json("/v1/savings").await?["fleet"].take();
        let before = std::mem::replace(&mut last, fleet["events"].clone());
        Ok((before == last).then_some(fleet))
    })
    .await
}

/// The fleet's sums with so many requests.
async fn counted(scorer: &Server, requests: usize) -> Result<Value> {
    let has_all = |fleet: &Value| fleet["requests"] == requests;
    eventually("all requests", async || {
        Ok(Some(settled(scorer).await?).filter(has_all))
    })
    .await
}

/// Returns the tokens that were cached.
async fn complete(client: &mut Client, prompt: Vec<u32>, reply_tokens: u32) -> Result<u64> {
    let body = json!({"model": MODEL, "prompt": prompt, "max_tokens": reply_tokens});
    let answer = client
        .ask(post(HOST, "/v1/completions", &body))
        .await?
        .json()?;
    let cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
    cached.with_context(|| format!("no cached tokens in {answer}"))
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

async fn causes(args: &Args, kvatlas: &Path) -> Result<Report> {
    let setup = SavingsTestbed::new(kvatlas, ENGINES, CACHE_TOKENS, 4.0).await?;
    let store = setup.start_store().await?;
    let first = &setup
        .start("first", Role::StandaloneWithPicker, raft_store(&store))
        .await?;
    let second = &setup
        .start("second", Role::Scorer, raft_store(&store))
        .await?;

    let scorers = [first, second].map(|scorer| scorer.address(Port::Grpc));
    let mut gateways = Vec::new();
    for name in ["gateway-1", "gateway-2"] {
        let settings = json!({"epp": {"scorers": scorers}});
        gateways.push(
            setup
                .start(name, Role::GatewayWithoutIndex, settings)
                .await?,
        );
    }
    let entrances = gateways.iter().map(|gateway| gateway.address(Port::Listen));

    setup.until_counted(second).await?;
    let requests = Traffic::run(entrances.collect(), &setup.truth, args, true).await?;
    let sums = [
        counted(first, requests.len()).await?,
        counted(second, requests.len()).await?,
    ];
    let [mut all, mut said, mut right] = [[0.0; CAUSES.len()]; 3];
    for (id, truth) in &requests {
        let found = second
            .get_json(&format!("/v1/decisions?request_id={id}"))
            .await?;
        for (at, cause) in CAUSES.iter().enumerate() {
            let tokens = number(&found["decisions"][0]["causes"][*cause]);
            all[at] += truth[at] as f64;
            said[at] += tokens;
            right[at] += tokens.min(truth[at] as f64);
        }
    }
    let title = format!(
        "Causes of {} requests, through two gateways in turn",
        requests.len()
    );
    let columns = [
        "cause",
        "true tokens",
        "reported",
        "by the other scorer",
        "right %",
    ];
    let mut report = Report::new(title, &columns);
    for (at, cause) in CAUSES.iter().enumerate() {
        let [other, summed] = sums.each_ref().map(|sums| {
            let mut causes = sums["causes"].as_array().into_iter().flatten();
            causes
                .find(|it| it["cause"] == *cause)
                .map_or(0.0, |it| number(&it["tokens"]))
        });
        let share = 100.0 * right[at] / all[at];
        let figures = [all[at], summed, other].map(|tokens| tokens.to_string());
        report.row(
            [(*cause).to_owned()]
                .into_iter()
                .chain(figures)
                .chain([format!("{share:.1}")]),
        );
        report.check(share >= 95.0, || {
            format!("{cause}: fewer than 95 % have this cause")
        });
        report.check(summed == said[at], || {
            format!("{cause}: the requests have {}", said[at])
        });
    }
    Ok(report)
}

async fn round_robin(args: &Args, kvatlas: &Path) -> Result<Report> {
    let setup = SavingsTestbed::new(kvatlas, ENGINES, CACHE_TOKENS, 0.0).await?;
    let store = setup.start_store().await?;
    let listener = &setup
        .start("listener", Role::StandaloneWithPicker, raft_store(&store))
        .await?;
    setup.until_counted(listener).await?;
    let engines = setup.engines.iter().map(EngineSim::address).collect();
    let requests = Traffic::run(engines, &setup.truth, args, false).await?;
    let truth: usize = requests.iter().map(|(_, causes)| causes[1]).sum();
    settled(listener).await?;
    let command = [
        "report",
        "--json",
        "--http",
        &listener.address(Port::Http).to_string(),
    ]
    .map(str::to_owned);
    let output = tokio::process::Command::new(kvatlas)
        .args(command)
        .output()
        .await?;
    let printed: Value = serde_json::from_slice(&output.stdout)?;
    let reported = number(&printed["fleet"]["events"]["held_elsewhere_tokens"]);

    // A replay of the last second's events would count as live traffic.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    // A scorer that starts now gets a snapshot, and a standalone gets the engines' replays.
    let late = [
        setup
            .start("late-scorer", Role::Scorer, raft_store(&store))
            .await?,
        setup
            .start("late-standalone", Role::StandaloneWithPicker, json!({}))
            .await?,
    ];
    let blocks = listener.get_json("/v1/stats").await?["memberships"].take();
    let mut again = 0.0;
    for late in &late {
        let is_whole =
            async || Ok((late.get_json("/v1/stats").await?["memberships"] == blocks).then_some(()));
        eventually("a whole index", is_whole).await?;
        again += number(&settled(late).await?["events"]["held_elsewhere_tokens"]);
    }
    let error = 100.0 * (reported / truth as f64 - 1.0);
    let title = "Tokens computed while another engine held them, behind round robin";
    let mut report = Report::new(
        title,
        &["true tokens", "reported", "error %", "after a late start"],
    );
    report.row([
        truth.to_string(),
        reported.to_string(),
        format!("{error:.1}"),
        again.to_string(),
    ]);
    report.check(error.abs() <= 5.0, || "the error exceeds 5 %".to_owned());
    report.check(again == 0.0, || {
        "a snapshot or a replay was counted".to_owned()
    });
    Ok(report)
}

async fn more_cache(kvatlas: &Path, trace: Arc<Trace>, multiples: &[usize]) -> Result<Report> {
    let (today, sums) = replay(kvatlas, &trace, 1).await?;
    let title = format!(
        "Hit rates of {} requests; today's is {today:.1} %",
        trace.requests.len()
    );
    let mut report = Report::new(title, &["times the cache", "predicted %", "measured %"]);
    for times in multiples {
        let mut predictions = sums["more_cache"].as_array().into_iter().flatten();
        let predicted = predictions.find(|it| it["times"] == *times);
        let predicted = 100.0 * number(&predicted.context("--times takes 2, 4 and 8")?["hit_rate"]);
        let (measured, _) = replay(kvatlas, &trace, *times).await?;
        report.row([
            times.to_string(),
            format!("{predicted:.1}"),
            format!("{measured:.1}"),
        ]);
        let is_near = (predicted - measured).abs() <= 3.0;
        report.check(is_near, || {
            format!("{times} times: more than 3 points apart")
        });
    }
    Ok(report)
}

/// Returns the engines' own hit rate in percent, and the gateway's sums.
async fn replay(kvatlas: &Path, trace: &Arc<Trace>, times: usize) -> Result<(f64, Value)> {
    const CLIENTS: usize = 8;
    let setup =
        SavingsTestbed::new(kvatlas, TRACE_ENGINES, times * TRACE_CACHE_TOKENS, 0.0).await?;
    let gateway = &setup.start("gateway", Role::Gateway, json!({})).await?;
    setup.until_counted(gateway).await?;
    let (mut prompts, mut cached) = (0, 0);
    let mut running: JoinSet<Result<(Client, u64)>> = JoinSet::new();
    let scaled = |tokens: u32| tokens.div_ceil(trace.block_tokens / BLOCK_TOKENS as u32);
    for request in &trace.requests {
        // Any two blocks differ in their first tokens.
        let tokens =
            |block: &u32| [100 + block % 1000, 100 + block / 1000].repeat(BLOCK_TOKENS / 2);
        let mut prompt: Vec<_> = request.blocks.iter().flat_map(tokens).collect();
        prompt.resize(scaled(request.prompt_tokens) as usize, 99);
        prompts += prompt.len();
        let mut client = match running.len() {
            CLIENTS => {
                let (client, tokens) = running.join_next().await.context("no client")???;
                cached += tokens;
                client
            }
            _ => Client::connect(gateway.address(Port::Listen)).await?,
        };
        let reply = scaled(request.reply_tokens);
        running.spawn(async move {
            let tokens = complete(&mut client, prompt, reply).await?;
            Ok((client, tokens))
        });
    }
    for answer in running.join_all().await {
        cached += answer?.1;
    }
    let sums = counted(gateway, trace.requests.len()).await?;
    ensure!(
        sums["cached_tokens"] == cached,
        "engines had {cached} tokens cached: {sums}"
    );
    Ok((100.0 * cached as f64 / prompts as f64, sums))
}
