//! Stops a request that kills engines, however often its client sends it.
//!
//! A failed attempt counts against its body if both of these hold:
//!
//! - The engine had answered a health check after the body's earlier failures. The engines of a failing host
//!   die together, and so count once.
//! - The monitor finds the engine dead. An error from an engine that lives on is forgotten.
//!
//! [`DEATHS_MAX`] deaths end the body's attempts. A success clears them, and so does [`REMEMBERED_FOR`].
//!
//! A death also fails the engine's other requests, whose retries may follow the fatal one from engine to
//! engine. So a gateway makes only one last attempt at a time for each engine, and for each body.
//!
//! More engines can die if a client changes the body between retries, sends copies at the same
//! time, or leaves before a hung engine is found stalled. The same holds if an engine is slow to
//! fail its health check. Peer clusters and chained gateways count their own engines.

use std::sync::Arc;
use std::time::Duration;

use common_openai::{Refused, RefusedKind};
use hashbrown::HashMap;
use parking_lot::Mutex;
use pool_monitor::{Engine, EngineId};
use tokio::time::{Instant, sleep};

use super::body_hash::BodyHash;
use crate::updates::UpdateNotifier;

const DEATHS_MAX: usize = 3;

/// From a body's last failure.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);

/// An engine that is not found dead within this time of a failure has survived it.
const DIES_WITHIN: Duration = Duration::from_secs(10);

/// The monitor sees a crash within this time. An attempt that could be one too many waits for that.
const VERDICT_WAIT: Duration = Duration::from_secs(2);
const VERDICT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a last attempt waits for another, which may be an innocent one with a long response.
const LAST_ATTEMPT_WAIT: Duration = Duration::from_secs(10);

const BODIES_MAX: usize = 4_096;
const FAILURES_PER_BODY_MAX: usize = 32;
const UNSENT_MAX: usize = 1_024;

/// The bodies with which engines have lately failed, at all gateways of the pool.
pub struct FatalRequests {
    bodies: Mutex<HashMap<BodyHash, BodyFailures>>,
    last_attempts: Mutex<HashMap<EngineId, BodyHash>>,
    unsent: Mutex<Vec<AttemptUpdate>>,
    notifier: Arc<UpdateNotifier>,
}

/// An attempt that its body's record allows. Dropping it leaves the record as it is.
pub struct AllowedAttempt {
    requests: Arc<FatalRequests>,
    body: BodyHash,
    began_at: Instant,
    /// The engines that have answered a health check since `began_at`.
    proven_alive: Vec<EngineId>,
    /// Its key in [`FatalRequests::last_attempts`].
    last_attempt_engine: Option<EngineId>,
}

/// For the other gateways.
pub(crate) enum AttemptUpdate {
    Failed {
        body: BodyHash,
        engine: EngineId,
        sent_at: Instant,
        /// The number of earlier failures.
        outlived: usize,
    },
    Served(BodyHash),
}

/// The failures with one body, the oldest first.
#[derive(Default)]
struct BodyFailures(Vec<EngineFailure>);

struct EngineFailure {
    engine: Arc<Engine>,
    sent_at: Instant,
    failed_at: Instant,
    /// When the monitor found the engine dead, if that counts for this failure.
    died_at: Option<Instant>,
}

impl FatalRequests {
    pub(super) fn new(notifier: Arc<UpdateNotifier>) -> Arc<Self> {
        Arc::new(Self {
            bodies: Mutex::default(),
            last_attempts: Mutex::default(),
            unsent: Mutex::default(),
            notifier,
        })
    }

    /// Refuses a body that has no attempts left.
    pub fn check(&self, body: BodyHash) -> Result<(), Refused> {
        let refusal = self.read(body, BodyFailures::refusal).flatten();
        refusal.map_or(Ok(()), Err)
    }

    /// Call it before each attempt. It returns at once unless an engine has lately failed with the body.
    pub async fn allow(
        self: &Arc<Self>,
        body: BodyHash,
        engine: &Engine,
        kv_source: Option<&Engine>,
    ) -> Result<AllowedAttempt, Refused> {
        let mut attempt = AllowedAttempt {
            requests: Arc::clone(self),
            body,
            began_at: Instant::now(),
            proven_alive: Vec::new(),
            last_attempt_engine: None,
        };

        let has_failed = self.bodies.lock().contains_key(&body);
        if has_failed {
            // The box keeps this rare future from enlarging that of every request.
            Box::pin(attempt.prepare_repeat(engine, kv_source)).await?;
        }
        Ok(attempt)
    }

    /// Never returns. Records cannot wait for their next use, because an engine keeps only its last death.
    pub(crate) async fn settle_regularly(self: Arc<Self>) {
        loop {
            sleep(VERDICT_WAIT).await;
            self.bodies.lock().retain(|_, record| {
                record.settle();
                !record.0.is_empty()
            });
        }
    }

    pub(crate) fn take_unsent(&self) -> Vec<AttemptUpdate> {
        std::mem::take(&mut *self.unsent.lock())
    }

    /// Takes another gateway's failure, unless that gateway lacked one of the earlier failures.
    pub(crate) fn failed_elsewhere(
        &self,
        body: BodyHash,
        engine: &Arc<Engine>,
        sent_at: Instant,
        outlived: usize,
    ) {
        self.add(body, engine, sent_at, |earlier| earlier.len() <= outlived);
    }

    /// Returns whether the body had a record.
    pub(crate) fn clear(&self, body: BodyHash) -> bool {
        self.bodies.lock().remove(&body).is_some()
    }

    fn read<T>(&self, body: BodyHash, read: impl FnOnce(&BodyFailures) -> T) -> Option<T> {
        let mut bodies = self.bodies.lock();
        let record = bodies.get_mut(&body)?;
        record.settle();
        Some(read(record))
    }

    /// Adds a failure if its engine has outlived the earlier ones, and then returns their number.
    fn add(
        &self,
        body: BodyHash,
        engine: &Arc<Engine>,
        sent_at: Instant,
        has_outlived: impl FnOnce(&[EngineFailure]) -> bool,
    ) -> Option<usize> {
        let mut bodies = self.bodies.lock();
        if bodies.len() >= BODIES_MAX && !bodies.contains_key(&body) {
            let (&least_suspect, _) = bodies
                .iter()
                .min_by_key(|(_, record)| (record.deaths(), record.last_failed_at()))?;
            bodies.remove(&least_suspect);
        }

        let BodyFailures(failures) = bodies.entry(body).or_default();
        let outlived = failures.len();
        if outlived >= FAILURES_PER_BODY_MAX || !has_outlived(failures) {
            return None;
        }

        // One death must not count for several failures at its engine.
        failures.retain(|earlier| {
            let had_died_before = earlier.died_at.is_some_and(|time| time < sent_at);
            earlier.engine.id != engine.id || had_died_before
        });
        failures.push(EngineFailure {
            engine: Arc::clone(engine),
            sent_at,
            failed_at: Instant::now(),
            died_at: None,
        });
        engine.check_soon();
        Some(outlived)
    }

    fn share(&self, update: AttemptUpdate) {
        let mut unsent = self.unsent.lock();
        if unsent.len() < UNSENT_MAX {
            unsent.push(update);
        }
        self.notifier.notify();
    }
}

impl AllowedAttempt {
    /// The engine has failed in a way that the request may have caused.
    pub fn failed_at(self, engine: &Arc<Engine>) {
        if !can_be_killed(engine) {
            return;
        }

        let is_proven = self.proven_alive.contains(&engine.id);
        let has_outlived = |earlier: &[EngineFailure]| {
            earlier
                .last()
                .is_none_or(|last| is_proven && last.failed_at <= self.began_at)
        };
        if let Some(outlived) = self
            .requests
            .add(self.body, engine, self.began_at, has_outlived)
        {
            self.requests.share(AttemptUpdate::Failed {
                body: self.body,
                engine: engine.id,
                sent_at: self.began_at,
                outlived,
            });
        }
    }

    /// The client has got a whole and successful response.
    pub fn served(self) {
        if self.requests.clear(self.body) {
            self.requests.share(AttemptUpdate::Served(self.body));
        }
    }

    async fn prepare_repeat(
        &mut self,
        engine: &Engine,
        kv_source: Option<&Engine>,
    ) -> Result<(), Refused> {
        while self.began_at.elapsed() < LAST_ATTEMPT_WAIT
            && self
                .requests
                .read(self.body, BodyFailures::has_one_attempt_left)
                == Some(true)
            && !self.begin_last_attempt(engine)
        {
            sleep(VERDICT_CHECK_INTERVAL).await;
        }

        let verdict_due = Instant::now() + VERDICT_WAIT;
        let must_wait = |record: &BodyFailures| record.awaits_verdict_before(engine);
        while Instant::now() < verdict_due && self.requests.read(self.body, must_wait) == Some(true)
        {
            self.requests
                .read(self.body, BodyFailures::check_engines_soon);
            sleep(VERDICT_CHECK_INTERVAL).await;
        }
        self.requests.check(self.body)?;

        self.began_at = Instant::now();
        for part in [Some(engine), kv_source] {
            if let Some(part) = part
                && can_be_killed(part)
                && part.proves_alive().await
            {
                self.proven_alive.push(part.id);
            }
        }
        Ok(())
    }

    /// Returns false while the engine or the body has another last attempt.
    fn begin_last_attempt(&mut self, engine: &Engine) -> bool {
        let mut running = self.requests.last_attempts.lock();
        if running.contains_key(&engine.id) || running.values().any(|body| *body == self.body) {
            return false;
        }

        running.insert(engine.id, self.body);
        self.last_attempt_engine = Some(engine.id);
        true
    }
}

impl Drop for AllowedAttempt {
    fn drop(&mut self) {
        if let Some(engine) = self.last_attempt_engine {
            self.requests.last_attempts.lock().remove(&engine);
        }
    }
}

impl BodyFailures {
    /// Applies the monitor's verdicts, and forgets what has expired.
    fn settle(&mut self) {
        let deaths_before = self.deaths();
        self.0.retain_mut(|failure| {
            let span = failure.sent_at..=failure.failed_at + DIES_WITHIN;
            let died_at = failure.engine.died_at().filter(|time| span.contains(time));
            failure.died_at = failure.died_at.or(died_at);
            failure.is_death() || span.contains(&Instant::now())
        });

        if self.time_left().is_zero() {
            self.0.clear();
        } else if deaths_before < DEATHS_MAX && self.deaths() >= DEATHS_MAX {
            let dead = self.0.iter().filter(|failure| failure.is_death());
            tracing::warn!(
                engines = ?Vec::from_iter(dead.map(|failure| failure.engine.id.address)),
                "engines have died one after another with the same request, which is refused for \
                 {REMEMBERED_FOR:?}: read their logs for the cause"
            );
        }
    }

    fn refusal(&self) -> Option<Refused> {
        let deaths = self.deaths();
        (deaths >= DEATHS_MAX).then(|| {
            let seconds = self.time_left().as_secs_f64().ceil();
            let message = format!(
                "{deaths} engines have died one after another while they served this request, so it is \
                 refused for the next {seconds} s: change the request, or report it to the operator"
            );
            Refused::new(RefusedKind::FatalRequest, message)
        })
    }

    /// Whether the newest failures at other engines may turn out to have used the body's attempts.
    fn awaits_verdict_before(&self, next: &Engine) -> bool {
        let may_count = |failure: &&EngineFailure| {
            failure.is_death()
                || (failure.failed_at.elapsed() < VERDICT_WAIT && !failure.is_open_at(next))
        };
        self.deaths() < DEATHS_MAX && self.0.iter().filter(may_count).count() >= DEATHS_MAX
    }

    /// The newest failure may not have been found to be a death yet.
    fn has_one_attempt_left(&self) -> bool {
        (1..DEATHS_MAX).contains(&self.deaths()) && self.0.len() >= DEATHS_MAX - 1
    }

    fn check_engines_soon(&self) {
        for failure in self.0.iter().filter(|failure| !failure.is_death()) {
            failure.engine.check_soon();
        }
    }

    fn deaths(&self) -> usize {
        self.0.iter().filter(|failure| failure.is_death()).count()
    }

    fn last_failed_at(&self) -> Option<Instant> {
        Some(self.0.last()?.failed_at)
    }

    fn time_left(&self) -> Duration {
        self.last_failed_at().map_or(Duration::ZERO, |time| {
            REMEMBERED_FOR.saturating_sub(time.elapsed())
        })
    }
}

impl EngineFailure {
    fn is_death(&self) -> bool {
        self.died_at.is_some()
    }

    fn is_open_at(&self, engine: &Engine) -> bool {
        !self.is_death() && self.engine.id == engine.id
    }
}

/// Another gateway counts its own engines, and an engine that is taken out of service is expected to end.
fn can_be_killed(engine: &Engine) -> bool {
    engine.peer().is_none() && !engine.is_gateway() && engine.takes_requests()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_bodies_are_bounded_and_forgotten_if_the_engine_lives() {
        let requests = FatalRequests::new(Arc::default());
        let engine = Engine::at(([127, 0, 0, 1], 1).into());

        for body in 0..BODIES_MAX as u64 + 2 {
            let attempt = requests.allow(BodyHash(body), &engine, None).await;
            attempt.unwrap().failed_at(&engine);
        }
        assert_eq!(requests.bodies.lock().len(), BODIES_MAX);
        assert_eq!(requests.take_unsent().len(), UNSENT_MAX);

        tokio::spawn(Arc::clone(&requests).settle_regularly());
        sleep(2 * DIES_WITHIN).await;
        assert!(requests.bodies.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn one_death_counts_once_for_several_failures_at_its_engine() {
        let requests = FatalRequests::new(Arc::default());
        let engine = Engine::at(([127, 0, 0, 1], 1).into());
        let body = BodyHash(0);
        let began = Instant::now();
        let second = |number| began + Duration::from_secs(number);
        let death_at = |number| EngineFailure {
            engine: Arc::clone(&engine),
            sent_at: second(number - 1),
            failed_at: second(number),
            died_at: Some(second(number)),
        };
        let record = BodyFailures(vec![death_at(1), death_at(4)]);
        requests.bodies.lock().insert(body, record);

        // This attempt began between the deaths, so it has failed of the second one.
        requests.add(body, &engine, second(3), |_| true);

        let bodies = requests.bodies.lock();
        let deaths = Vec::from_iter(bodies[&body].0.iter().map(|failure| failure.died_at));
        assert_eq!(deaths, [Some(second(1)), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn last_attempts_wait_for_each_other_at_one_engine_and_for_one_body() {
        let requests = FatalRequests::new(Arc::default());
        let engines = [1, 2].map(|port| Engine::at(([127, 0, 0, 1], port).into()));
        let death = || EngineFailure {
            engine: Arc::clone(&engines[0]),
            sent_at: Instant::now(),
            failed_at: Instant::now(),
            died_at: Some(Instant::now()),
        };
        let records = [0, 1].map(|body| (BodyHash(body), BodyFailures(vec![death(), death()])));
        requests.bodies.lock().extend(records);
        let attempt = |body, engine: usize| {
            let allowed = requests.allow(BodyHash(body), &engines[engine], None);
            tokio::time::timeout(LAST_ATTEMPT_WAIT / 2, allowed)
        };

        let first = attempt(0, 0).await.unwrap();
        assert!(attempt(1, 0).await.is_err());
        assert!(attempt(0, 1).await.is_err());
        assert!(attempt(1, 1).await.is_ok());

        drop(first);
        assert!(attempt(1, 0).await.is_ok());
    }
}
