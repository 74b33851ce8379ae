//! Many short questions at once. The time to the first token must not be longer than with Envoy's
//! round robin.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use loadtest_testbed::Port;
use serde_json::json;
use simulator::engine::StepCostModel;
use tokio::task::JoinSet;

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text, tracking};
use crate::gateway::{Client, Fleet, Programs, post, start_index};
use crate::quantiles::Quantiles;
use crate::usage::machine;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Questions at once.
    #[arg(long, default_value_t = 100)]
    questions: usize,
    /// Simulated engines, at the speed of real ones.
    #[arg(long, default_value_t = 8)]
    engines: usize,
    /// Tokens of the context that all questions of a burst share, about; each number is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [0, 6_000])]
    context_tokens: Vec<usize>,
    /// Tokens of a question, about.
    #[arg(long, default_value_t = 100)]
    question_tokens: usize,
    /// Bursts on each way, by turns.
    #[arg(long, default_value_t = 5)]
    turns: usize,
}

/// Tokens of a reply.
const REPLY: usize = 24;

/// Longer than events and metrics take to reach the picker.
const SETTLED: Duration = Duration::from_secs(1);

/// A request that comes just after a step has begun waits for the next one, on any way.
const STEP_SECONDS: f64 = StepCostModel::PUBLISHED.step;

const COLUMNS: &[&str] = &["shared tokens", "engines", "TTFT p50 s", "TTFT p99 s"];

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let index = start_index(programs, MODEL).await?;
    let fleet = Fleet::start(args.engines, MODEL, &index, |config| config.speed = 1.0).await?;
    let gateway = tracking(programs, &fleet.addresses(), index.address(Port::Grpc)).await?;
    let ways = [gateway.envoy.inference, gateway.envoy.plain];
    let title = format!(
        "{} questions at once, {} engines, {} bursts on each way ({})",
        args.questions,
        args.engines,
        args.turns,
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    for context in &args.context_tokens {
        let mut waits = [Vec::new(), Vec::new()];
        for _ in 0..args.turns {
            for (way, waits) in ways.iter().zip(&mut waits) {
                waits.extend(burst(args, &fleet, *context, *way).await?);
            }
        }
        let waits = waits.map(Quantiles::of);
        for (name, waits) in ["picked", "in turn"].iter().zip(&waits) {
            let times = [0.5, 0.99].map(|share| format!("{:.3}", waits.at(share)));
            let row = [context.to_string(), (*name).to_owned()];
            report.row(row.into_iter().chain(times));
        }
        for share in [0.5, 0.99] {
            let [picked, in_turn] = [0, 1].map(|way: usize| waits[way].at(share));
            report.check(picked <= in_turn + STEP_SECONDS, || {
                format!(
                    "{context} shared tokens: a share of {share} has its first token after \
                     {picked:.3} s, with engines in turn after {in_turn:.3} s"
                )
            });
        }
    }
    Ok(vec![report])
}

/// Seconds until the first token of each question.
async fn burst(args: &Args, fleet: &Fleet, context: usize, way: SocketAddr) -> Result<Vec<f64>> {
    let context = text(context, rand::random());
    let question = || {
        let question = text(args.question_tokens, rand::random());
        let body = json!({
            "model": MODEL, "max_tokens": REPLY, "stream": true, "messages": [
                {"role": "system", "content": context},
                {"role": "user", "content": question},
            ],
        });
        post(HOST, CHAT, &body)
    };
    // One engine holds the context.
    let first = Client::once(fleet.addresses()[0], question()).await?;
    ensure!(first.status == 200, "{}: {}", first.status, first.text());
    tokio::time::sleep(SETTLED).await;
    let mut clients = Vec::new();
    for _ in 0..args.questions {
        clients.push((Client::connect(way).await?, question()));
    }
    let mut asking = JoinSet::new();
    let began = Instant::now();
    for (mut client, request) in clients {
        asking.spawn(async move {
            let answer = client.ask(request).await?;
            ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
            answer.first.context("an empty answer")
        });
    }
    let mut waits = Vec::new();
    while let Some(first) = asking.join_next().await {
        waits.push((first?? - began).as_secs_f64());
    }
    Ok(waits)
}
