//! Too little CPU time: for a scorer's calls, or for the usual work of any process.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use loadtest_testbed::retry;
use proto_api::v1::score_request::Input;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use super::outages::BEYOND_LEASE;
use super::processes::{any_member, maybe_restart};
use super::{SHORTAGE_RULE, ScenarioRng};
use crate::Backend;
use crate::client::Client;
use crate::diagnosis::Cause;
use crate::fleet::MODEL;
use crate::links::NetworkParty;
use crate::member::Member;
use crate::world::World;

/// The kinds of findings about a process that lacks CPU time, and may therefore stop reporting.
const THROTTLED: &[&str] = &["cpu_limit", "process_vanished"];

/// So little that the suite can overload the scorer from the same machine.
const SCORER_CORES: f64 = 0.25;

/// As a multiple of the scorer's capacity.
const LOAD: f64 = 3.0;

/// The share of the capacity that must be answered in time. It only tells a collapse from work on a
/// busy machine. `loadtest-bench score-overload` measures the share.
const IN_TIME_MIN: f64 = 0.3;

/// Tokenizing such a text costs far more than refusing it.
const TEXT_BYTES: usize = 60_000;

const MEASURING_TIME: Duration = Duration::from_secs(2);

/// Only its second half is judged, when all queues have filled.
const OVERLOAD_TIME: Duration = Duration::from_secs(8);

/// From the end of a shortage until a scorer owes every answer again.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

pub(super) async fn cpu_limit(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let chosen = any_member(world, dice)?;
    let cores = (1 + dice.below(3)) as f64 / 100.0;
    let member = world.cluster.member(chosen)?;
    member.spawn()?;

    limit(member, cores)?;
    world.step(format!("limit {chosen} to {cores} cores"));
    match cause_of_throttling(world, chosen)? {
        Some(cause) => world.hold_until_diagnosed(BEYOND_LEASE, &cause).await,
        None => world.hold_fault(BEYOND_LEASE).await,
    }
    maybe_restart(world, dice, &[chosen]).await?;
    lift_limit(world.cluster.member(chosen)?).await
}

/// `None` for Redis, which may do its work within the limit and does not report its CPU time. Also for
/// a standalone, which may have too little of it to answer `doctor`.
fn cause_of_throttling(world: &mut World, who: NetworkParty) -> Result<Option<Cause>> {
    let backend = world.backend();
    let process = world.cluster.member(who)?;

    Ok(match who {
        _ if backend == Backend::Standalone => None,
        NetworkParty::Node(_) if backend.is_redis() => None,
        NetworkParty::Node(id) => {
            Some(Cause::process(THROTTLED, process).or(Cause::store_node(id)))
        }
        NetworkParty::Scorer(index) => {
            Some(Cause::scorer(THROTTLED, &world.cluster.scorers[index]))
        }
        _ => Some(Cause::process(THROTTLED, process)),
    })
}

fn limit(member: &Member, cores: f64) -> Result<()> {
    member.uptime.freeze();
    member.cgroup()?.limit_cpu(Some(cores))
}

async fn lift_limit(member: &Member) -> Result<()> {
    member.cgroup()?.limit_cpu(None)?;
    sleep(RECOVERY_TIME).await;
    member.uptime.run(Instant::now());
    Ok(())
}

/// The scorer must answer a part in time, refuse most of the rest, and stay ready.
pub(super) async fn overloaded_scorer(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    // A scorer that catches up has less capacity than it will have later.
    world.recover().await?;
    let scorer = &world.cluster.scorers[dice.below(world.cluster.scorers.len())];
    let who = scorer.member.who;
    let mut caller = TextCaller::new(Client::new(scorer.grpc)?, dice);
    retry(world.cluster.settings.settle_limit, async || {
        Ok(caller.clone().call().await?)
    })
    .await?;

    world.step(format!("measure the capacity of {who}"));
    limit(&scorer.member, SCORER_CORES)?;
    let capacity = caller.capacity().await?;

    world.step(format!(
        "overload {who}, which answers {capacity:.0} calls a second"
    ));
    caller.client.deadline = world.cluster.settings.deadline / 2;
    let half = world.fault_time(OVERLOAD_TIME) / 2;
    let _first_calls = caller.offer(capacity * LOAD, half).await;
    let (calls, readiness) = tokio::join!(
        caller.offer(capacity * LOAD, half),
        scorer.member.server.probe()
    );
    let codes = calls.join_all().await;

    if let Err(error) = readiness {
        world
            .findings
            .violation(SHORTAGE_RULE, format!("{who} is not ready: {error:#}"));
    }
    if let Err(wrong) = judge(world, &codes) {
        world
            .findings
            .violation(SHORTAGE_RULE, format!("{who} {wrong}"));
    }

    if world.diagnoses_faults() {
        let cause = cause_of_overload(world, &scorer.member);
        tokio::select! {
            () = caller.keep_offering(capacity * LOAD) => {}
            () = world.hold_until_diagnosed(Duration::ZERO, &cause) => {}
        }
    }
    lift_limit(&scorer.member).await
}

/// The findings of a standalone have no process's name.
fn cause_of_overload(world: &World, scorer: &Member) -> Cause {
    if world.backend() == Backend::Standalone {
        Cause::new(&["cpu_limit", "scorer_overload"])
    } else {
        Cause::process(THROTTLED, scorer).or(Cause::process(
            &["scorer_overload", "score_failing"],
            scorer,
        ))
    }
}

fn judge(world: &World, codes: &[Code]) -> Result<()> {
    let count = |wanted| codes.iter().filter(|&&code| code == wanted).count() as u64;
    let answered = count(Code::Ok);
    let refused = count(Code::ResourceExhausted);
    let lost = codes.len() as u64 - answered - refused;
    world.findings.count("overload_answered", answered);
    world.findings.count("overload_refused", refused);
    world.findings.count("overload_lost", lost);

    let share = answered as f64 * LOAD / codes.len() as f64;
    ensure!(
        share >= IN_TIME_MIN && lost <= answered,
        "answers {:.0} % of its capacity in time: {answered} calls are answered, {refused} are \
         refused, and {lost} are late or fail",
        share * 100.0
    );
    Ok(())
}

#[derive(Clone)]
struct TextCaller {
    client: Client,
    text: Arc<str>,
}

impl TextCaller {
    fn new(client: Client, dice: &mut ScenarioRng) -> Self {
        let letters = b"etaoinshrdlu  ";
        let text: String = (0..TEXT_BYTES)
            .map(|_| char::from(letters[dice.below(letters.len())]))
            .collect();
        Self {
            client,
            text: text.into(),
        }
    }

    /// Each text begins differently, so that no cache has its tokens.
    async fn call(mut self) -> Result<(), Status> {
        let text = format!("{} {}", rand::random::<u64>(), self.text);
        let answer = timeout(
            self.client.deadline,
            self.client.score(MODEL, Input::Text(text)),
        )
        .await;
        answer
            .map_err(|_| Status::deadline_exceeded("no answer"))?
            .map(drop)
    }

    /// Answers a second for two callers that wait for them.
    async fn capacity(&self) -> Result<f64> {
        let began = Instant::now();
        let answers = async || {
            let mut answers = 0;
            while began.elapsed() < MEASURING_TIME {
                answers += u32::from(self.clone().call().await.is_ok());
            }
            answers
        };

        let (first, second) = tokio::join!(answers(), answers());
        ensure!(first + second > 0, "two callers get no answer");
        Ok(f64::from(first + second) / began.elapsed().as_secs_f64())
    }

    /// Never returns.
    async fn keep_offering(&self, rate: f64) {
        loop {
            self.offer(rate, OVERLOAD_TIME).await.detach_all();
        }
    }

    /// Makes `rate` calls a second, without waiting for their answers.
    async fn offer(&self, rate: f64, time: Duration) -> JoinSet<Code> {
        let began = Instant::now();
        let mut calls = JoinSet::new();
        for number in 0..=(rate * time.as_secs_f64()) as u32 {
            sleep_until(began + Duration::from_secs_f64(f64::from(number) / rate)).await;
            let call = self.clone().call();
            calls.spawn(async {
                call.await
                    .map_or_else(|status| status.code(), |()| Code::Ok)
            });
        }
        calls
    }
}
