//! Measures how many calls an overloaded scorer answers within their deadline, as the offered load
//! rises.
//!
//! `loadtest/benchmarks/bench/README.md#score-under-overload` has the figures.
//!
//! - **The server** has a CPU limit of 0.2 cores with a period of 10 ms, so that one thread can
//!   overload it. That needs cgroups (`loadtest/README.md#shortages`), unlike `--one-core`.
//!   Dynamo's indexer gets the same limit and events, and is compared on `/query`, always without
//!   TLS.
//! - **A call** has 7,200 token IDs, or a chat of 28 kB. A quarter of the chat is a system prompt
//!   that eight engines hold. The rest is one of eight texts with a new beginning, so it is
//!   tokenized every time.
//! - **The callers** are open-loop: calls come at random times (a Poisson process), whatever the
//!   answers, and are never retried. They share four gRPC connections, or up to 512 HTTP/1.1
//!   connections. Each tells the scorer its deadline, unless `--no-header` names its transport.
//! - **The capacity** is the CPU limit divided by the CPU time `s` of an answer. Four callers that
//!   wait for their answers measure it before each row. Batching under load can raise a row above
//!   100%.
//! - **A refusal** costs the CPU time `r`, which 400 such callers measure in a separate run. At `k`
//!   times the capacity and without batching, about `(s - k * r) / (s - r)` of the capacity is left
//!   for answers.
//!
//! Each row is counted after 2 s of the same load. After an overload, the load falls to half the
//! capacity, and the command counts the refusals from the third second on. It also prints how far
//! the generator lagged behind its schedule. Discard a row whose lag approaches its deadline.

mod callers;
mod load;
mod requests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::{
    Certificates, Cgroup, LIMIT, Port, Role, Server, Testbed, raft_store, start_all,
};
use serde_json::json;

use self::callers::{Callers, Target};
use self::load::{CallOutcomeCounts, Generator, MeasurementWindow};
use self::requests::{PromptKind, RequestSource, Transport};
use super::holders::Holders;
use super::rate::{PreparedChats, prepare_dynamo, testbed_with_model};
use crate::Report;
use crate::compare::affinity::block_on;
use crate::gateway::TOKENIZER;
use crate::measure::parse_seconds;
use crate::report::name_of;
use crate::usage::machine;

/// Enough callers to keep a server busy, and too few to be refused.
const CAPACITY_CALLERS: usize = 4;

/// So many callers that most of their calls are refused. That takes more than `scorer.in_flight`.
const REFUSED_CALLERS: usize = 400;

/// The deadline of those callers. A scorer would let them wait with more than 10 s.
const REFUSED_DEADLINE: Duration = Duration::from_secs(5);

/// The most time that is counted for each cost, and after an overload. Long rows need no more.
const SIDE_WINDOW_MAX: Duration = Duration::from_secs(3);

/// The load after an overload, as a multiple of the capacity.
const RECOVERY_LOAD: f64 = 0.5;

const COLUMNS: &[&str] = &[
    "server",
    "transport",
    "prompt",
    "deadline ms",
    "load",
    "capacity /s",
    "in time %",
    "formula %",
    "refused %",
    "late %",
    "failed %",
    "p50 ms",
    "p99 ms",
    "s µs",
    "r µs",
    "CPU %",
    "refused after",
    "lost after",
    "lag p99 ms",
];

const LEGEND: &str = "`in time` and `formula` are shares of the capacity; `refused`, `late` and `failed` \
    of the calls; `CPU` of the server's limit. `p50` and `p99` are of the answers in time. \
    An answer costs s and a refusal r, so a load k leaves \
    at most (s - kr) / (s - r). `after` counts calls at half the capacity once --warm-up has passed \
    again, and `lost` ones are late or failed. `lag` is the generator's delay behind its schedule";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Offered loads, as multiples of the measured capacity.
    #[arg(long, value_delimiter = ',', default_value = "0.8,1.5,3,10", value_parser = positive)]
    loads: Vec<f64>,
    #[arg(long, value_delimiter = ',', default_value = "unary,stream,http,query")]
    transports: Vec<Transport>,
    #[arg(long, value_delimiter = ',', default_value = "chat,tokens")]
    prompts: Vec<PromptKind>,
    #[arg(long, value_delimiter = ',', default_value = "100,1000")]
    deadlines_ms: Vec<u64>,
    /// The transports that do not send their deadline in the header x-kvatlas-timeout-ms. A unary
    /// call always sends gRPC's own.
    #[arg(long, value_delimiter = ',', value_name = "TRANSPORTS")]
    no_header: Vec<Transport>,
    /// Call the scorer over TLS.
    #[arg(long)]
    tls: bool,
    /// The server's CPU limit in cores, with a period of 10 ms. Needs the right to make cgroups.
    #[arg(long, default_value = "0.2", value_parser = positive)]
    cpu_limit: f64,
    /// Confine the server to core 0 instead. Keep this program off that core with taskset.
    #[arg(long, conflicts_with = "cpu_limit")]
    one_core: bool,
    /// A Python with the package ai-dynamo-runtime. Its indexer gets the transport `query`.
    #[arg(long, value_name = "PYTHON")]
    dynamo: Option<PathBuf>,
    /// A folder with a model's tokenizer and chat template.
    #[arg(long, default_value = TOKENIZER, hide_default_value = true)]
    tokenizer: PathBuf,
    /// The bytes of a chat. A quarter is the system prompt, and the rest is new in every call.
    #[arg(long, default_value_t = 28_000)]
    chat_bytes: usize,
    /// The token IDs of a call, at most. They are the first of a chat.
    #[arg(long, default_value_t = 7_200)]
    tokens: usize,
    /// Engines that hold the system prompt.
    #[arg(long, default_value_t = 8)]
    holders: usize,
    /// Seconds after each change of the load that are not counted.
    #[arg(long, default_value = "2", value_parser = parse_seconds)]
    warm_up: Duration,
    /// Counted seconds of every row.
    #[arg(long, default_value = "4", value_parser = parse_seconds)]
    seconds: Duration,
}

fn positive(text: &str) -> Result<f64> {
    let number: f64 = text.parse()?;
    ensure!(
        number.is_finite() && number > 0.0,
        "expected a number above 0"
    );
    Ok(number)
}

impl Args {
    fn cores(&self) -> f64 {
        if self.one_core { 1.0 } else { self.cpu_limit }
    }

    fn confine(&self, server: &mut Server) -> Result<()> {
        if self.one_core {
            server.cores = Some(1);
            return Ok(());
        }

        let group = Cgroup::new().context("--cpu-limit needs a cgroup, unlike --one-core")?;
        server.cgroup.insert(group).limit_cpu(Some(self.cpu_limit))
    }
}

pub(crate) fn run(args: &Args, program: &Path) -> Result<Vec<Report>> {
    block_on(true, Box::pin(measure_all(args, program)))
}

async fn measure_all(args: &Args, program: &Path) -> Result<Vec<Report>> {
    let bed = testbed_with_model(&args.tokenizer, program)?;
    let mut scorer = bed.server("kvatlas", Role::Scorer).await?;
    args.confine(&mut scorer)?;

    let mut chats = PreparedChats::new(&args.tokenizer, args.chat_bytes, program).await?;
    for tokens in &mut chats.tokens {
        tokens.truncate(args.tokens);
    }
    let holders = Holders::new(args.holders, args.holders, &chats.tokens)?;

    let mut nodes = bed.raft_nodes(1).await?;
    start_all(&mut nodes).await?;
    let mut ingestor = bed.server("ingestor", Role::Ingestor).await?;
    ingestor.set(raft_store(&nodes)).start().await?;
    scorer.set(raft_store(&nodes)).start().await?;
    let _engines = holders
        .publish_to_kvatlas(&ingestor.url(Port::Events), scorer.address(Port::Http))
        .await?;

    let mut certificates = None;
    if args.tls {
        certificates = Some(restart_with_tls(&mut scorer, &bed).await?);
    }

    let title = format!(
        "Open-loop calls{} to a server with {} cores: chats of {} bytes, or {} token IDs ({})",
        if args.tls { " over TLS" } else { "" },
        args.cores(),
        args.chat_bytes,
        chats.tokens[0].len(),
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    report.note(LEGEND);

    for &transport in &args.transports {
        let target = Target::new(
            scorer.address(transport.port()),
            transport,
            certificates.as_ref(),
        )?;
        add_rows(&mut report, args, &scorer, &target, &chats).await?;
    }

    if let Some(python) = &args.dynamo {
        let mut dynamo = prepare_dynamo(&bed, python).await?;
        args.confine(&mut dynamo)?;
        dynamo.start().await?;

        let address = dynamo.address(Port::Listen);
        let _engines = holders.publish_to_dynamo(address).await?;
        let target = Target::new(address, Transport::Query, None)?;
        add_rows(&mut report, args, &dynamo, &target, &chats).await?;
    }
    Ok(vec![report])
}

async fn restart_with_tls(scorer: &mut Server, bed: &Testbed) -> Result<Certificates> {
    let certificates = Certificates::make(bed.folder())?;
    scorer.kill().await?;
    scorer.set(json!({ "access": certificates.section(Certificates::NODE) }));
    scorer.start().await?;
    Ok(certificates)
}

async fn add_rows(
    report: &mut Report,
    args: &Args,
    server: &Server,
    target: &Target,
    chats: &PreparedChats,
) -> Result<()> {
    for &prompt in &args.prompts {
        let Some(requests) = RequestSource::new(target.transport, prompt, chats) else {
            continue;
        };
        let series = LoadSweepRunner {
            args,
            server,
            target,
            requests: Arc::new(requests),
        };
        let names = [
            server.name().to_owned(),
            name_of(&target.transport),
            name_of(&prompt),
        ];
        let context = || names.join(", ") + &server.log_end();

        let refusal_share = series.refusal_share().await.with_context(context)?;
        for &deadline_ms in &args.deadlines_ms {
            for &load in &args.loads {
                let figures =
                    series.figures(load, Duration::from_millis(deadline_ms), refusal_share);
                let figures = figures.await.with_context(context)?;

                let setting = [deadline_ms.to_string(), load.to_string()];
                report.row(names.iter().cloned().chain(setting).chain(figures));
            }
        }
    }
    Ok(())
}

/// The rows of one server, transport and kind of prompt.
struct LoadSweepRunner<'a> {
    args: &'a Args,
    server: &'a Server,
    target: &'a Target,
    requests: Arc<RequestSource>,
}

impl LoadSweepRunner<'_> {
    /// With new connections, once the server has worked off the calls of the last ones.
    async fn generator(&self, deadline: Duration) -> Result<Generator> {
        let has_header = !self.args.no_header.contains(&self.target.transport);
        let callers = Callers::new(
            self.target.clone(),
            Arc::clone(&self.requests),
            has_header.then_some(deadline),
        );
        Generator::when_answered(callers, self.server.id()?).await
    }

    /// The CPU seconds of an answer. A machine's speed drifts, so each row measures them again.
    async fn answer_cost(&self, generator: &Generator) -> Result<f64> {
        let window = MeasurementWindow {
            warm_up: self.args.warm_up / 4,
            counted: SIDE_WINDOW_MAX.min(self.args.seconds / 2),
        };
        let tally = generator
            .closed_loop(CAPACITY_CALLERS, LIMIT, window)
            .await?;

        ensure!(
            tally.in_time > 0.0,
            "no answer while the capacity was measured: {tally:?}"
        );
        Ok(tally.cpu_seconds / tally.in_time)
    }

    /// The cost of a refusal as a share of an answer's, or `None` if too few calls are refused.
    ///
    /// It has a run of its own, because the formula would only repeat a row from which it was taken.
    async fn refusal_share(&self) -> Result<Option<f64>> {
        let generator = self.generator(REFUSED_DEADLINE).await?;
        let answer_cost = self.answer_cost(&generator).await?;

        let window = MeasurementWindow {
            warm_up: self.args.warm_up,
            counted: SIDE_WINDOW_MAX.min(self.args.seconds / 2),
        };
        let tally = generator
            .closed_loop(REFUSED_CALLERS, REFUSED_DEADLINE, window)
            .await?;

        let displaced_answers = (tally.cpu_seconds / answer_cost - tally.in_time).max(0.0);
        Ok((tally.refused > tally.in_time).then(|| displaced_answers / tally.refused))
    }

    /// The cells from the capacity on.
    async fn figures(
        &self,
        load: f64,
        deadline: Duration,
        refusal_share: Option<f64>,
    ) -> Result<Vec<String>> {
        let mut generator = self.generator(deadline).await?;
        let answer_cost = self.answer_cost(&generator).await?;
        let capacity = self.args.cores() / answer_cost;

        let window = MeasurementWindow {
            warm_up: self.args.warm_up,
            counted: self.args.seconds,
        };
        let (tally, times) = generator
            .open_loop(capacity * load, deadline, window)
            .await?;

        let mut after: Option<CallOutcomeCounts> = None;
        if load > 1.0 {
            let window = MeasurementWindow {
                counted: SIDE_WINDOW_MAX.min(window.counted / 4),
                ..window
            };
            after = Some(
                generator
                    .open_loop(capacity * RECOVERY_LOAD, deadline, window)
                    .await?
                    .0,
            );
        }

        let percent_of_calls = |count: f64| Some(100.0 * count / tally.calls().max(1.0));
        let figures = [
            Some(capacity),
            Some(100.0 * tally.in_time / tally.seconds / capacity),
            refusal_share.map(|share| 100.0 * best_share_in_time(load, share)),
            percent_of_calls(tally.refused),
            percent_of_calls(tally.late),
            percent_of_calls(tally.failed),
            Some(times.answers.at(0.5) * 1e3),
            Some(times.answers.at(0.99) * 1e3),
            Some(answer_cost * 1e6),
            refusal_share.map(|share| share * answer_cost * 1e6),
            Some(100.0 * tally.cpu_seconds / tally.seconds / self.args.cores()),
            after.map(|after| after.refused),
            after.map(|after| after.late + after.failed),
            Some(times.lags.at(0.99) * 1e3),
        ];
        let cell =
            |figure: Option<f64>| figure.map_or_else(String::new, |figure| format!("{figure:.0}"));
        Ok(figures.map(cell).to_vec())
    }
}

/// The share of the capacity that is left if every call is either answered or refused.
fn best_share_in_time(load: f64, refusal_share: f64) -> f64 {
    if load <= 1.0 {
        load
    } else if load * refusal_share >= 1.0 {
        0.0
    } else {
        (1.0 - load * refusal_share) / (1.0 - refusal_share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_formula_leaves_the_capacity_that_refusals_do_not_take() {
        let shares = [0.8, 1.0, 2.5, 10.0].map(|load| best_share_in_time(load, 0.25));
        assert_eq!(shares, [0.8, 1.0, 0.5, 0.0]);
    }
}
