//! `kvatlas demo --replicated`: the index service as processes on this machine.
//!
//! ```text
//!  simulated engines ─▶ 2 ingestors ─▶ 3 store nodes ─▶ 2 scorers ◀─ Score
//! ```
//!
//! Each answer that the demo prints is compared with the cached tokens that the engines report.

mod children;
mod cluster;
mod engines;
mod scheduler;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use common_server::config::ListenAddress;
use common_server::drain::cancel_on_signal;
use proto_api::v1::ScoreResponse;
use proto_api::v1::score_request::Input;
use services_commands::{DemoArgs, ProgressLine, Table};
use services_config::Config;
use simulator::process::free_port;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

pub(crate) use self::children::end_with_demo;
use self::cluster::{Cluster, FIRST_SCORER, SECOND_SCORER, ScorerPorts};
use self::engines::{CachedTokens, Engines, PROMPT};
use self::scheduler::ScoreClient;
use super::{MODEL, free_address, recording};

/// No engine has this prompt before the leader is killed.
const LATER_PROMPT: &str =
    "This prompt reaches an engine only after the leader of the store has been killed.";

/// How long a step may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn run(args: &DemoArgs) -> Result<()> {
    let interrupted = CancellationToken::new();
    cancel_on_signal(interrupted.clone())?;
    let ports = first_scorer_ports(args).await?;

    // The recordings have the tokenizer. The processes keep their data and logs beside it.
    let folder = recording::unpack()?;
    let engines = Engines::start(&folder.path().join("model")).await?;
    let mut cluster = Cluster::prepare(folder.path(), &engines.addresses(), ports).await?;

    let demo = Box::pin(async {
        show_failover(&mut cluster, &engines).await?;
        if args.serve.is_some() {
            serve(&mut cluster, &engines).await?;
        }
        anyhow::Ok(())
    });
    let result = interrupted.run_until_cancelled(demo).await;

    cluster.stop().await;
    match result {
        Some(result) => result,
        None if args.serve.is_some() => Ok(()),
        None => bail!("interrupted"),
    }
}

/// The usual ports are taken as a pair, because the manual's commands would otherwise reach two services.
async fn first_scorer_ports(args: &DemoArgs) -> Result<ScorerPorts> {
    let Some(dashboard) = &args.serve else {
        return ScorerPorts::free().await;
    };
    let usual = Config::default().scorer;

    let http = free_address("--serve", dashboard).await?;
    let http = with_known_port(http).await?;

    let grpc = match &args.listen {
        Some(address) => address.clone(),
        None if http.port() == usual.http.port() => http.with_port(usual.grpc.port()).to_string(),
        None => http.with_port(0).to_string(),
    };
    // While the dashboard's port is held here, gRPC cannot get the same one.
    let _held = http.bind().await?;
    let grpc = with_known_port(free_address("--listen", &grpc).await?).await?;
    Ok(ScorerPorts { grpc, http })
}

/// A process keeps its ports through a restart, so it cannot be given port 0.
async fn with_known_port(address: ListenAddress) -> Result<ListenAddress> {
    Ok(match address.port() {
        0 => address.with_port(free_port().await?),
        _ => address,
    })
}

#[expect(clippy::print_stdout, reason = "the steps are this command's output")]
async fn show_failover(cluster: &mut Cluster, engines: &Engines) -> Result<()> {
    let progress = ProgressLine::of("starting the processes");
    let cached = engines.cache_prompt().await?;
    cluster.start().await?;
    wait_for_answer(cluster, FIRST_SCORER, PROMPT, &cached).await?;
    let answer = wait_for_answer(cluster, SECOND_SCORER, PROMPT, &cached).await?;
    drop(progress);

    println!(
        "Three Raft store nodes, two ingestors and two scorers index {} simulated vLLM engines.\n\n\
         1. Score at {SECOND_SCORER}: {{\"model\": {MODEL:?}, \"text\": {PROMPT:?}}}\n\n{}",
        engines::COUNT,
        answer_table(&answer, &cached)
    );

    let leader = cluster.leader().await?;
    cluster.kill(&leader).await?;
    cluster.kill(SECOND_SCORER).await?;
    let killed_at = Instant::now();

    // This call gets no second try, because scorers must answer during an election.
    let answer = checked_answer(cluster, FIRST_SCORER, PROMPT, &cached).await?;
    println!(
        "2. Killed the store's leader, {leader}, and {SECOND_SCORER}. The answer stands at {FIRST_SCORER}:\n\n{}",
        answer_table(&answer, &cached)
    );

    let cached = engines.cache_at_last(LATER_PROMPT).await?;
    let answer = wait_for_answer(cluster, FIRST_SCORER, LATER_PROMPT, &cached).await?;
    let seconds = killed_at.elapsed().as_secs_f64();
    let leader = cluster.leader().await?;
    println!(
        "3. The new leader is {leader}. A new prompt was in the index {seconds:.1} s after the kill:\n\n{}",
        answer_table(&answer, &cached)
    );
    Ok(())
}

/// Events reach the scorers a moment after an engine has responded.
async fn wait_for_answer(
    cluster: &mut Cluster,
    scorer: &str,
    prompt: &str,
    cached: &CachedTokens,
) -> Result<ScoreResponse> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        cluster.check_running()?;
        match checked_answer(cluster, scorer, prompt, cached).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            result => {
                return result.with_context(|| {
                    format!("no right answer within {PATIENCE:?}; is this machine overloaded?")
                });
            }
        }
    }
}

async fn checked_answer(
    cluster: &Cluster,
    scorer: &str,
    prompt: &str,
    cached: &CachedTokens,
) -> Result<ScoreResponse> {
    let mut client = ScoreClient::connect(cluster.address_of(scorer)?).await?;
    let answer = client.score(Input::Text(prompt.to_owned())).await;
    let answer = answer.with_context(|| format!("Score at {scorer}"))?;

    let scored: CachedTokens = answer
        .endpoints
        .iter()
        .map(|endpoint| (endpoint.address.clone(), endpoint.reusable_tokens.into()))
        .collect();
    if scored != *cached {
        bail!("{scorer} answers {scored:?}, but the engines report the cached tokens {cached:?}");
    }
    Ok(answer)
}

fn answer_table(answer: &ScoreResponse, cached: &CachedTokens) -> String {
    let mut table = Table::new([
        "engine",
        "prompt_tokens",
        "reusable_tokens",
        "the engine reports",
    ]);
    for endpoint in &answer.endpoints {
        table.row([
            endpoint.address.clone(),
            answer.prompt_tokens.to_string(),
            endpoint.reusable_tokens.to_string(),
            cached[&endpoint.address].to_string(),
        ]);
    }
    table.render()
}

/// Returns only after a failure.
async fn serve(cluster: &mut Cluster, engines: &Engines) -> Result<()> {
    cluster.start().await?;
    let mut clients = Vec::new();
    for scorer in [FIRST_SCORER, SECOND_SCORER] {
        clients.push(ScoreClient::connect(cluster.address_of(scorer)?).await?);
    }
    print_welcome(cluster, engines)?;

    tokio::select! {
        () = scheduler::chat(clients, engines) => Ok(()),
        result = cluster.supervise() => result,
    }
}

#[expect(
    clippy::print_stdout,
    reason = "the instructions are this command's output"
)]
fn print_welcome(cluster: &Cluster, engines: &Engines) -> Result<()> {
    let processes = cluster.table();
    let logs = cluster.folder.display();
    let grpc = cluster.address_of(FIRST_SCORER)?;
    let dashboard = &cluster.dashboard_url;
    let engine_url = engines.base_url(engines::COUNT - 1);

    println!(
        r#"All processes run again, and one that you kill is restarted. Their logs are in {logs}.

{processes}
Call Score yourself, over gRPC or HTTP:

grpcurl -plaintext -d '{{"model": "{MODEL}", "text": "{PROMPT}"}}' {grpc} kvatlas.v1.Scorer/Score
curl {dashboard}/v1/score -d '{{"model": "{MODEL}", "text": "{PROMPT}"}}'

Send the prompt to the third engine, and Score lists that engine too:

curl {engine_url}/completions -H 'content-type: application/json' -d '{{"model": "{MODEL}", "prompt": "{PROMPT}"}}'

The dashboard at {dashboard} also shows the calls of a simulated scheduler. Ctrl-C ends the demo."#
    );
    Ok(())
}
