//! Predicted against real cached tokens, over conversations of several turns.
//!
//! The picker logs its prediction, and the engine reports in `usage` what it reused. Without
//! concurrency the two must be equal for every request. With concurrency the share is reported.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use loadtest_testbed::{Log, Port, eventually};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text, tracking};
use crate::gateway::{Client, EnvoyWithPicker, Fleet, Programs, post, start_index, with_header};

/// How it is run.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Conversations.
    #[arg(long, default_value_t = 1_000)]
    count: usize,
    /// Conversations at the same time.
    #[arg(long, default_value_t = 1)]
    concurrency: usize,
    /// Turns of each.
    #[arg(long, default_value_t = 4)]
    turns: usize,
    /// Conversations that are open at the same time, turn by turn.
    #[arg(long, default_value_t = 20)]
    open: usize,
    /// Simulated engines.
    #[arg(long, default_value_t = 4)]
    engines: usize,
    /// Tokens that each engine's cache has room for.
    #[arg(long, default_value_t = 307_328)]
    kv_tokens: usize,
    /// How much faster than the calibration time passes; 0: nothing is waited for.
    #[arg(long, default_value_t = 0.0)]
    speed: f64,
    /// The requests that are shown of those that differ.
    #[arg(long, default_value_t = 5)]
    examples: usize,
}

/// Contexts that conversations share.
const CONTEXTS: usize = 10;
const CONTEXT_TOKENS: usize = 600;
const QUESTION_TOKENS: usize = 90;
const ANSWER_TOKENS: usize = 40;

/// The tokens of one request, as its engine reported them.
struct Usage {
    id: String,
    prompt: u64,
    cached: u64,
}

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let index = start_index(programs, MODEL).await?;
    let fleet = Fleet::start(args.engines, MODEL, &index, |config| {
        config.engine.kv_tokens = args.kv_tokens;
        config.speed = args.speed;
    });
    let fleet = fleet.await?;
    let gateway = tracking(programs, &fleet.addresses(), index.address(Port::Grpc)).await?;
    let usages = converse(args, &gateway).await?;
    Ok(vec![compare(args, &gateway, &usages).await?])
}

/// Runs all conversations.
async fn converse(args: &Args, gateway: &EnvoyWithPicker) -> Result<Vec<Usage>> {
    let address = gateway.envoy.inference;
    let next = Arc::new(AtomicUsize::new(0));
    let mut talking = JoinSet::new();
    for _ in 0..args.concurrency {
        let (args, next) = (args.clone(), Arc::clone(&next));
        talking.spawn(async move {
            let mut client = Client::connect(address).await?;
            let mut usages = Vec::new();
            loop {
                let first = next.fetch_add(args.open, Ordering::Relaxed);
                let last = (first + args.open).min(args.count);
                if first >= last {
                    return anyhow::Ok(usages);
                }
                let mut open: Vec<_> = (first..last).map(Conversation::new).collect();
                for turn in 0..args.turns {
                    for conversation in &mut open {
                        usages.push(conversation.turn(turn, &mut client).await?);
                    }
                }
            }
        });
    }
    let mut usages = Vec::new();
    while let Some(some) = talking.join_next().await {
        usages.extend(some??);
    }
    Ok(usages)
}

struct Conversation {
    number: usize,
    messages: Vec<Value>,
}

impl Conversation {
    fn new(number: usize) -> Self {
        let context = text(CONTEXT_TOKENS, (number % CONTEXTS) as u64);
        let messages = vec![json!({"role": "system", "content": context})];
        Self { number, messages }
    }

    async fn turn(&mut self, turn: usize, client: &mut Client) -> Result<Usage> {
        let seed = 1_000 + (self.number * 100 + turn) as u64;
        let content = format!("{seed} {}", text(QUESTION_TOKENS, seed));
        self.push("user", &content);
        let mut body = json!({
            "model": MODEL, "max_tokens": ANSWER_TOKENS, "temperature": 0, "messages": self.messages,
        });
        if turn.is_multiple_of(2) {
            body["stream"] = json!(true);
            body["stream_options"] = json!({"include_usage": true});
        }
        let id = format!("conversation-{}-{turn}", self.number);
        let request = with_header(post(HOST, CHAT, &body), "x-request-id", &id);
        let answer = client.ask(request).await?;
        ensure!(
            answer.status == 200,
            "{id}: {}: {}",
            answer.status,
            answer.text()
        );
        let usage = answer.usage().with_context(|| format!("{id}: no usage"))?;
        self.push("assistant", &answer.words());
        let tokens = |count: &Value| count.as_u64().unwrap_or(0);
        Ok(Usage {
            id,
            prompt: tokens(&usage["prompt_tokens"]),
            cached: tokens(&usage["prompt_tokens_details"]["cached_tokens"]),
        })
    }

    fn push(&mut self, role: &str, content: &str) {
        self.messages
            .push(json!({"role": role, "content": content}));
    }
}

#[expect(clippy::print_stderr, reason = "shows what differs")]
async fn compare(args: &Args, gateway: &EnvoyWithPicker, usages: &[Usage]) -> Result<Report> {
    let decisions = decisions(&gateway.picker.log(), usages).await?;
    let title = format!(
        "{} conversations of {} turns, {} at once, {} engines of {} tokens",
        args.count, args.turns, args.concurrency, args.engines, args.kv_tokens
    );
    let columns = [
        "requests",
        "equal",
        "share",
        "prompt tokens",
        "predicted",
        "cached",
        "difference",
        "not by tracking",
    ];
    let mut report = Report::new(title, &columns);
    let (mut equal, mut not_tracking, mut difference, mut shown) = (0, 0, 0, 0);
    let (mut prompt, mut cached, mut all_predicted) = (0, 0, 0);
    for (usage, (predicted, mode)) in usages.iter().zip(decisions) {
        prompt += usage.prompt;
        cached += usage.cached;
        all_predicted += predicted;
        difference += predicted.abs_diff(usage.cached);
        equal += usize::from(predicted == usage.cached);
        not_tracking += usize::from(mode != "tracking");
        if predicted != usage.cached && shown < args.examples {
            shown += 1;
            eprintln!(
                "{}: predicted {predicted} tokens by {mode}, reused {} of {}",
                usage.id, usage.cached, usage.prompt
            );
        }
    }
    let all = usages.len();
    report.check(args.concurrency > 1 || equal == all, || {
        let unequal = all - equal;
        format!("{unequal} of {all} requests reused other than predicted")
    });
    report.check(cached > 0, || "nothing was ever reused".to_owned());
    report.row([
        all.to_string(),
        equal.to_string(),
        format!("{:.4}", equal as f64 / all as f64),
        prompt.to_string(),
        all_predicted.to_string(),
        cached.to_string(),
        difference.to_string(),
        not_tracking.to_string(),
    ]);
    Ok(report)
}

/// The predicted cached tokens and the mode of each request. Waits until the log has them all.
async fn decisions(log: &Log, requests: &[Usage]) -> Result<Vec<(u64, String)>> {
    let what = format!("{} decisions in the picker's log", requests.len());
    eventually(&what, async || {
        let lines = log.lines()?;
        let handled = lines
            .iter()
            .filter(|line| line["message"] == "Request handled");
        let by_id: HashMap<_, _> = handled
            .map(|line| (line["x-request-id"].as_str(), line))
            .collect();
        let decision = |request: &Usage| {
            let line = by_id.get(&Some(request.id.as_str()))?;
            let predicted = line["predicted_cached_tokens"].as_u64()?;
            Some((predicted, line["mode"].as_str()?.to_owned()))
        };
        Ok(requests.iter().map(decision).collect())
    })
    .await
}
