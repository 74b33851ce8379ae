//! Changes the weights of a model or of an adapter, so that no engine answers from the old weights' cache.
//!
//! ```text
//!  pause ─▶ unload the adapter ─▶ load ─▶ empty the caches ─▶ resume
//! ```
//!
//! All engines end a step before the next begins, because they may pass blocks to each other. An engine
//! that was paused before stays paused, and so does one whose weights or cache are in doubt.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::CONTENT_TYPE;
use common_engine::{Action, EngineKind, PauseState, TransferRole};
use pool_monitor::{
    AdapterCommandRecord, AdminCallTargets, Engine, EngineAdminCallResult, EngineId, EngineState,
    Engines,
};
use tokio::time::{sleep, timeout};

use super::administer::AdministrationOutcome;
use super::refusals::listed;
use super::tiers::TierEvidence;

/// How long a command waits until this picker uses the resumed engines again, and how often it looks.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
const WAKE_TICK: Duration = Duration::from_millis(20);

/// SGLang's message if a request has kept it from emptying its cache.
const NOT_FLUSHED: &str = "the cache was not flushed";

/// Sends one action to engines.
pub(super) struct Sender<'a> {
    pub(super) pool: &'a Engines,
    pub(super) timeout: Duration,
}

impl Sender<'_> {
    pub(super) async fn send(
        &self,
        targets: AdminCallTargets,
        action: &Action,
    ) -> Vec<EngineAdminCallResult> {
        let request = |engine: &Engine| engine_request(action, engine);
        self.pool
            .administer(targets, request, self.timeout)
            .await
            .engines
    }
}

/// The request that performs `action` at this kind of engine, or the reason why there is none.
fn engine_request(action: &Action, engine: &Engine) -> Result<Request<Bytes>, String> {
    let kind = engine.kind().unwrap_or_default();
    let Some((path, body)) = action.request(kind) else {
        let state = engine.state().as_str();
        return Err(format!(
            "not sent: the engine is {state}, and its kind ({kind}) has no known route for \
             this; `kvatlas pool post` takes any route"
        ));
    };

    Request::post(path)
        .header(CONTENT_TYPE, "application/json")
        .body(body.to_string().into())
        .map_err(|error| error.to_string())
}

/// Whether an engine may have blocks of another adapter with this name. After an unload, even the same
/// path may hold other files.
pub(super) fn replaces_adapter(
    pool: &Engines,
    tiers: &TierEvidence<'_>,
    name: &str,
    path: &str,
) -> impl Fn(&Engine) -> bool {
    let mut records = pool.adapter_records(&mut 0);
    records.retain(|record| record.name == name);

    move |engine| {
        let models = engine.models();
        if let Some(loaded) = models.as_ref().and_then(|models| models.find(name)) {
            return loaded.parent.is_some()
                && loaded.root.as_ref().is_some_and(|root| root != path);
        }

        let had_other = |record: &Arc<AdapterCommandRecord>| {
            engine.lists_as_base(&record.base_model) && record.path.as_deref() != Some(path)
        };
        records.iter().any(had_other) || tiers.has_stored_adapter(engine, name)
    }
}

pub(super) struct WeightsChange<'a> {
    pub(super) sender: Sender<'a>,
    /// `LoadWeights` or `LoadAdapter`.
    pub(super) action: &'a Action,
    pub(super) targets: &'a AdminCallTargets,
    /// Of the targets whose cached blocks become wrong.
    pub(super) states: HashMap<EngineId, PauseState>,
}

type EngineSet = HashSet<EngineId>;

/// What the steps have done so far.
#[derive(Default)]
struct Progress {
    /// Each engine's first failure, or else its answer to the load.
    answers: HashMap<EngineId, EngineAdminCallResult>,
    /// The engines that this change has paused, and not resumed.
    paused: EngineSet,
    problems: Vec<String>,
}

impl WeightsChange<'_> {
    pub(super) async fn run(self) -> AdministrationOutcome {
        let mut progress = Progress::default();
        let was_paused = self.in_state(PauseState::Paused);

        let running = self.in_state(PauseState::Running);
        let to_pause = self.among(&running, |engine| !self.stops_by_itself(engine));
        let failed = self.pause(&to_pause, &mut progress).await;

        let in_doubt = if failed.is_empty() {
            self.load_and_reset(&was_paused, &mut progress).await
        } else {
            EngineSet::new()
        };
        self.resume(&(&progress.paused - &in_doubt), &mut progress)
            .await;

        if !in_doubt.is_empty() {
            progress.problems.push(format!(
                "these engines remain paused, because their weights or caches are in doubt: {}. Correct \
                 the cause, repeat the command, and run `kvatlas pool resume`",
                listed(&self.names(&in_doubt))
            ));
        }
        self.outcome(&was_paused, progress)
    }

    /// Returns the engines that have failed.
    async fn pause(&self, engines: &EngineSet, progress: &mut Progress) -> EngineSet {
        // A prefill engine would wait for KV transfers that its paused decode engine never begins.
        let pause = if self.has_transfers() {
            Action::Pause
        } else {
            Action::PauseWhenIdle
        };

        // An engine whose answer was late may be paused all the same.
        progress.paused.extend(engines);
        self.step("the pause", &pause, engines, progress).await
    }

    /// Returns the engines that must not resume.
    async fn load_and_reset(&self, was_paused: &EngineSet, progress: &mut Progress) -> EngineSet {
        let all = EngineSet::from_iter(self.targets.engines().iter().map(|engine| engine.id));
        let mut not_unloaded = EngineSet::new();
        if let Action::LoadAdapter { name, .. } = self.action {
            let outdated = EngineSet::from_iter(self.states.keys().copied());
            let loaded = self.among(&outdated, |engine| engine.lists(name) == Some(true));
            let unload = Action::UnloadAdapter { name: name.clone() };
            not_unloaded = self.step("the unload", &unload, &loaded, progress).await;
        }

        let mut failed = EngineSet::new();
        let mut unflushed = EngineSet::new();
        for (id, mut answer) in self.send(self.action, &all).await {
            let message = answer.body["message"].as_str().unwrap_or_default();
            if message.contains(NOT_FLUSHED) {
                unflushed.insert(id);
                answer.ok = true;
            } else if !answer.ok {
                failed.insert(id);
            }
            progress.answers.entry(id).or_insert(answer);
        }

        // An SGLang that has failed to load still runs, and would answer from other weights than the rest.
        let is_mixed = matches!(self.action, Action::LoadWeights { .. }) && failed != all;
        let to_stop = if is_mixed {
            &unflushed | &failed
        } else {
            unflushed
        };
        self.pause(&(&(&to_stop - was_paused) - &progress.paused), progress)
            .await;

        let stopped = &progress.paused | was_paused;
        let reset = Action::ResetWhilePaused;
        let mut in_doubt = self.step("the reset", &reset, &stopped, progress).await;

        // An adapter that fails to load leaves the other weights as they were.
        let rejected = &failed - &not_unloaded;
        in_doubt.extend(&not_unloaded & &stopped);
        if let Action::LoadWeights { path } = self.action {
            in_doubt.extend(&failed & &stopped);
            in_doubt.extend(self.note_path(path, &(&stopped - &failed), progress).await);
        } else if !rejected.is_empty() {
            progress.problems.push(format!(
                "these engines have rejected the adapter, and any older version is unloaded there: {}",
                listed(&self.names(&rejected))
            ));
        }
        in_doubt
    }

    /// Lets every picker see which engines have the new weights. Returns the engines that have failed.
    async fn note_path(
        &self,
        path: &str,
        loaded: &EngineSet,
        progress: &mut Progress,
    ) -> EngineSet {
        let engines = self.among(loaded, |engine| {
            engine.kind() == Some(EngineKind::Vllm) && engine.reports_weight_version()
        });
        let note = Action::NoteLoadedPath {
            path: path.to_owned(),
        };
        self.step("setting the version", &note, &engines, progress)
            .await
    }

    async fn resume(&self, engines: &EngineSet, progress: &mut Progress) {
        let failed = self
            .step("`resume`", &Action::Resume, engines, progress)
            .await;
        let resumed = engines - &failed;
        progress.paused.retain(|id| !resumed.contains(id));

        let is_asleep = |engine: &Engine| engine.state() == EngineState::Asleep;
        let awake = async {
            while !self.among(&resumed, is_asleep).is_empty() {
                sleep(WAKE_TICK).await;
            }
        };
        let _ = timeout(WAKE_TIMEOUT, awake).await;
    }

    /// Returns the engines that have failed.
    async fn step(
        &self,
        what: &str,
        action: &Action,
        engines: &EngineSet,
        progress: &mut Progress,
    ) -> EngineSet {
        let mut failed = EngineSet::new();
        for (id, answer) in self.send(action, engines).await {
            if answer.ok {
                continue;
            }
            failed.insert(id);
            if progress.answers.get(&id).is_none_or(|earlier| earlier.ok) {
                progress.answers.insert(id, answer);
            }
        }

        if !failed.is_empty() {
            let names = listed(&self.names(&failed));
            progress
                .problems
                .push(format!("{what} has failed at {names}"));
        }
        failed
    }

    async fn send(
        &self,
        action: &Action,
        engines: &EngineSet,
    ) -> Vec<(EngineId, EngineAdminCallResult)> {
        let Some(targets) = self.targets.subset(|engine| engines.contains(&engine.id)) else {
            return Vec::new();
        };
        let ids = Vec::from_iter(targets.engines().iter().map(|engine| engine.id));
        ids.into_iter()
            .zip(self.sender.send(targets, action).await)
            .collect()
    }

    fn outcome(&self, was_paused: &EngineSet, mut progress: Progress) -> AdministrationOutcome {
        let answers = self.targets.engines().iter().map(|engine| {
            let answer = progress.answers.remove(&engine.id);
            let reason = "not sent: another engine has failed to pause";
            answer.unwrap_or_else(|| EngineAdminCallResult::unsent(engine, reason))
        });

        AdministrationOutcome {
            engines: answers.collect(),
            paused: Some(self.names(&(&progress.paused | was_paused))),
            problems: progress.problems,
        }
    }

    /// SGLang's pause aborts requests. Without one, its load holds new requests back, lets the running
    /// ones end, and empties the cache.
    fn stops_by_itself(&self, engine: &Engine) -> bool {
        matches!(self.action, Action::LoadWeights { .. })
            && engine.kind() == Some(EngineKind::Sglang)
            && !self.has_transfers()
    }

    fn has_transfers(&self) -> bool {
        self.targets.engines().iter().any(|engine| {
            let reported = engine.reported_role();
            engine.endpoint.role().is_some()
                || reported.is_some_and(|role| role != TransferRole::Whole)
        })
    }

    fn in_state(&self, wanted: PauseState) -> EngineSet {
        let states = self.states.iter().filter(|(_, state)| **state == wanted);
        states.map(|(id, _)| *id).collect()
    }

    fn among(&self, engines: &EngineSet, is_wanted: impl Fn(&Engine) -> bool) -> EngineSet {
        let all = self.targets.engines().iter();
        let wanted = all.filter(|engine| engines.contains(&engine.id) && is_wanted(engine));
        wanted.map(|engine| engine.id).collect()
    }

    fn names(&self, engines: &EngineSet) -> Vec<String> {
        let all = self.targets.engines().iter();
        let named = all.filter(|engine| engines.contains(&engine.id));
        named.map(|engine| engine.endpoint.name.clone()).collect()
    }
}
