//! The same conversations go to engines, and to as many ranks behind one address. The ranks must be
//! used as evenly, and hit as often.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use simulator::ActualCacheHit;
use tokio::task::JoinSet;

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::{Client, FrontEnd, Programs, Stack, post, with_header};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Engines, and ranks.
    #[arg(long, default_value_t = 4)]
    count: u16,
    /// Clients, each with one conversation at a time.
    #[arg(long, default_value_t = 16)]
    clients: u64,
    /// Conversations of each client.
    #[arg(long, default_value_t = 4)]
    conversations: u64,
    /// Requests of each conversation.
    #[arg(long, default_value_t = 5)]
    turns: u64,
    #[arg(long, value_enum, default_value = "gateway")]
    front_end: FrontEnd,
}

/// Tokens of the system prompt that all conversations share, of a question, and of a reply.
const SYSTEM: usize = 500;
const QUESTION: usize = 400;
const REPLY: usize = 16;

/// By how much of all requests the busiest rank may exceed the busiest engine, and by how much of
/// all prompt tokens the ranks' hits may fall short. Runs with the same settings differ too.
const SHARE_MARGIN: f64 = 0.08;
const HITS_MARGIN: f64 = 0.03;

/// Before each turn. Without a pause a client would find its own rank the least loaded one, because
/// it has just left it, and any balancing would keep conversations in place.
const THINKING_MS: std::ops::Range<u64> = 0..1_500;

const REQUEST_ID: &str = "measured";

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let requests = args.clients * args.conversations * args.turns;
    let title = format!(
        "{requests} requests of {} clients with one system prompt",
        args.clients
    );
    let columns = [
        "served by",
        "requests of each",
        "busiest %",
        "cached %",
        "seconds",
    ];
    let mut report = Report::new(title, &columns);
    let mut figures = Vec::new();
    for (name, engines, ranks, is_routed) in [
        ("engines", args.count, 1, true),
        ("ranks", 1, args.count, true),
        ("ranks, without KVAtlas", 1, args.count, false),
    ] {
        let stack = Stack::start(programs, args.front_end, engines.into(), |config| {
            (config.speed, config.ranks) = (1.0, ranks);
        });
        let stack = stack.await?;
        let address = if is_routed {
            stack.address
        } else {
            stack.engines[0].address()
        };
        let began = Instant::now();
        let client = |client| converse(address, client, args.conversations, args.turns);
        for ended in JoinSet::from_iter((0..args.clients).map(client))
            .join_all()
            .await
        {
            ended?;
        }
        let truths = stack
            .engines
            .iter()
            .flat_map(|engine| engine.truth(REQUEST_ID));
        let (counts, busiest, hits) = usage(&Vec::from_iter(truths));
        let numbers = [100.0 * busiest, 100.0 * hits, began.elapsed().as_secs_f64()];
        let numbers = numbers.map(|number| format!("{number:.1}"));
        report.row(
            [name.to_owned(), format!("{counts:?}")]
                .into_iter()
                .chain(numbers),
        );
        figures.push((busiest, hits));
    }
    let (engines, ranks) = (figures[0], figures[1]);
    report.check(ranks.0 <= engines.0 + SHARE_MARGIN, || {
        "ranks are used less evenly than engines".to_owned()
    });
    report.check(ranks.1 >= engines.1 - HITS_MARGIN, || {
        "ranks hit less often than engines".to_owned()
    });
    Ok(vec![report])
}

/// The requests of each rank that got any, the busiest rank's share of them, and the share of prompt
/// tokens that were cached.
fn usage(truths: &[ActualCacheHit]) -> (Vec<usize>, f64, f64) {
    let mut counts = BTreeMap::<_, usize>::new();
    for truth in truths {
        *counts.entry((&truth.engine, truth.rank)).or_default() += 1;
    }
    let most = counts.values().max().copied().unwrap_or(0);
    let sum =
        |tokens: fn(&ActualCacheHit) -> usize| truths.iter().map(tokens).sum::<usize>() as f64;
    let hits = sum(|truth| truth.cached_tokens) / sum(|truth| truth.prompt_tokens);
    (
        counts.into_values().collect(),
        most as f64 / truths.len() as f64,
        hits,
    )
}

async fn converse(address: SocketAddr, client: u64, conversations: u64, turns: u64) -> Result<()> {
    let mut connection = Client::connect(address).await?;
    let mut random = SmallRng::seed_from_u64(client);
    for conversation in 0..conversations {
        let mut messages = vec![json!({"role": "system", "content": text(SYSTEM, 0)})];
        for turn in 1..=turns {
            tokio::time::sleep(Duration::from_millis(random.random_range(THINKING_MS))).await;
            let seed = (client * conversations + conversation) * turns + turn;
            messages.push(json!({"role": "user", "content": text(QUESTION, seed)}));
            let body =
                json!({"model": MODEL, "max_tokens": REPLY, "stream": true, "messages": messages});
            let request = with_header(post(HOST, CHAT, &body), "x-request-id", REQUEST_ID);
            let answer = connection.ask(request).await?;
            let words = answer.words();
            ensure!(!words.is_empty(), "{}: {}", answer.status, answer.text());
            messages.push(json!({"role": "assistant", "content": words}));
        }
    }
    Ok(())
}
