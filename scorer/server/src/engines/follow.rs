//! Follows what a pool's engines say about themselves: loads their models' tokenizers, renders by
//! their rules, and probes each new version.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use common_engine::{Descriptions, EngineClient, EngineDescription};
use http::StatusCode;
use proto_model::TokenId;
use scorer_prompt::{Engine, with_causes};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::call::TokenizeError;
use super::clients::IdentifiedEngine;
use super::comparisons::{Difference, template_of};
use super::served::{ServedModels, rules_of};
use super::{Probe, agreement::ProbeDifference};
use crate::scoring::Scoring;
use crate::tokenize::Prepared;

/// How often tokenizers are looked at while one is loading, and otherwise.
const LOADING_TICK: Duration = Duration::from_millis(10);
const TICK: Duration = Duration::from_millis(250);

/// How long until probes are repeated that had no answer, or whose model is in doubt.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

impl Scoring {
    /// Takes the engines' names and rules, and starts to load the tokenizers of new models.
    pub fn describe(&self, engines: &[Arc<EngineDescription>]) {
        let served = Arc::new(ServedModels::new(engines, self.catalog()));
        let before = std::mem::replace(&mut *self.engines().served.write(), Arc::clone(&served));

        let pool: Vec<_> = engines
            .iter()
            .map(|engine| (engine.location.address.to_string(), engine.only_decodes))
            .collect();
        for stored_blocks in self.replicas().stored_blocks() {
            stored_blocks.describe_engines(&pool);
        }

        let library = self.library();
        for (name, base) in served.bases() {
            // Events may have any of the names.
            for name in base.names.iter().map(String::as_str).chain([name]) {
                library.describe(name, base.root.as_deref(), base.rules());
            }

            let known = before.find(name);
            if known.is_none_or(|(_, known, _)| known.root != base.root) {
                // Starts the load. The library logs the reason of a failure.
                let _ = library.try_get(name);
            }
        }
    }

    /// A missing tokenizer is no fault until a prompt needs one.
    pub fn expect_no_prompts(&self) {
        self.prompts()
            .needs_tokenizers
            .store(false, Ordering::Relaxed);
    }

    pub(crate) fn needs_tokenizers(&self) -> bool {
        self.prompts().needs_tokenizers.load(Ordering::Relaxed)
    }

    /// Whether a tokenizer is loading, or is yet to be set to its engines' rules.
    pub fn is_preparing(&self) -> bool {
        let served = self.engines().served();
        self.library().is_loading_any() || served.bases().any(|(name, _)| self.has_old_rules(name))
    }

    fn has_old_rules(&self, name: &str) -> bool {
        let loaded = self.library().loaded(name);
        loaded.is_some_and(|model| model.engine() != self.library().engine(name))
    }
}

/// Runs until it is dropped, or until the pool is.
pub(crate) async fn follow(scoring: &Arc<Scoring>, descriptions: Descriptions) {
    tokio::select! {
        () = prepare(scoring, descriptions) => {}
        () = probe_new_versions(scoring) => {}
    }
}

/// Keeps the tokenizers of the pool's models loaded, and set to their engines' rules.
async fn prepare(scoring: &Arc<Scoring>, mut descriptions: Descriptions) {
    let library = scoring.library();
    let mut failed_rules = HashSet::new();
    let mut logged_missing = HashSet::new();
    scoring.describe(&descriptions.borrow_and_update());

    loop {
        let served = scoring.engines().served();
        for (model, base) in served.bases() {
            for name in base.names.iter().map(String::as_str).chain([model]) {
                apply_new_rules(scoring, model, name, &mut failed_rules).await;
            }

            let is_missing = !library.is_loading(model) && library.loaded(model).is_none();
            if is_missing && logged_missing.insert(model.to_owned()) {
                tracing::warn!(
                    model,
                    "no tokenizer: prompts are compared as text; \
                     --model {model}=DIRECTORY or --model {model}=HUB_NAME makes it exact"
                );
            }
        }
        logged_missing.retain(|model| served.find(model).is_some());
        failed_rules.retain(|(name, _)| library.loaded(name).is_some());

        let tick = if library.is_loading_any() {
            LOADING_TICK
        } else {
            TICK
        };
        match timeout(tick, descriptions.changed()).await {
            Ok(Ok(())) => scoring.describe(&descriptions.borrow_and_update()),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

/// Reloads `model` under one of its names if its engines' rules have changed. `failed` has the names
/// and rules that have failed, which are not tried again.
async fn apply_new_rules(
    scoring: &Scoring,
    model: &str,
    name: &str,
    failed: &mut HashSet<(String, String)>,
) {
    let attempt = (name.to_owned(), scoring.library().engine(name).to_string());
    if !scoring.has_old_rules(name) || failed.contains(&attempt) {
        return;
    }

    let library = Arc::clone(scoring.library());
    let name = name.to_owned();
    let reload = move || library.set_engine(&name, library.engine(&name));
    if let Ok(Err(error)) = spawn_blocking(reload).await {
        let error = with_causes(&error);
        tracing::warn!(model, error, "the engine's rules cannot be applied");
        failed.insert(attempt);
    }
}

/// A model at one kind and version of engine.
#[derive(PartialEq, Eq, Hash)]
struct ModelVersion {
    model: String,
    version: String,
}

/// The last probes of one [`ModelVersion`].
struct ProbeRound {
    ended_at: Instant,
    is_answered: bool,
    /// The rules by which the scorer rendered its side.
    rules: Engine,
    /// Counts the rounds, so that each goes to another engine.
    number: usize,
}

async fn probe_new_versions(scoring: &Arc<Scoring>) {
    let agreement = &scoring.engines().agreement;
    let mut rounds: HashMap<ModelVersion, ProbeRound> = HashMap::new();
    loop {
        let served = scoring.engines().served();
        let versions = engines_by_version(&served);

        // The findings about a version end with its last engine.
        for (gone, _) in rounds.extract_if(|key, _| !versions.contains_key(key)) {
            agreement.probed(&gone.model, &gone.version, Vec::new());
        }

        for (key, engines) in versions {
            let last = rounds.get(&key);
            if is_probe_due(scoring, &key.model, last) {
                let number = last.map_or(0, |last| last.number + 1);
                let round = probe(scoring, &key, engines[number % engines.len()], number).await;
                rounds.insert(key, round);
            }
        }
        sleep(TICK).await;
    }
}

fn engines_by_version(served: &ServedModels) -> HashMap<ModelVersion, Vec<&EngineDescription>> {
    let mut versions = HashMap::<_, Vec<&EngineDescription>>::new();
    for (model, base) in served.bases() {
        for engine in &base.engines {
            if let Some(version) = &engine.version {
                let key = ModelVersion {
                    model: model.to_owned(),
                    version: format!("{} {version}", engine.kind),
                };
                versions.entry(key).or_default().push(engine);
            }
        }
    }
    versions
}

fn is_probe_due(scoring: &Scoring, model: &str, last: Option<&ProbeRound>) -> bool {
    if scoring.library().loaded(model).is_none() || scoring.has_old_rules(model) {
        return false;
    }
    let Some(last) = last else {
        return true;
    };

    let is_in_doubt = !last.is_answered || scoring.engines().agreement.finding(model).is_some();
    last.rules != scoring.library().engine(model)
        || (is_in_doubt && last.ended_at.elapsed() >= PROBE_INTERVAL)
}

/// Sends all probes to one engine, and records which of them differ.
async fn probe(
    scoring: &Arc<Scoring>,
    ModelVersion { model, version }: &ModelVersion,
    engine: &EngineDescription,
    number: usize,
) -> ProbeRound {
    let rules = scoring.library().engine(model);
    let compared = compare(scoring, model, engine).await;
    let round = ProbeRound {
        ended_at: Instant::now(),
        is_answered: compared.is_ok(),
        rules,
        number,
    };

    match compared {
        Ok(differences) => scoring
            .engines()
            .agreement
            .probed(model, version, differences),
        Err(error) => {
            let error = with_causes(&error);
            tracing::debug!(engine = &engine.name, error, "probes have no answer");
        }
    }
    round
}

/// The probes that differ. A probe that either side refuses says nothing.
async fn compare(
    scoring: &Arc<Scoring>,
    model: &str,
    engine: &EngineDescription,
) -> Result<Vec<ProbeDifference>, TokenizeError> {
    let mut differences = Vec::new();
    let rules = rules_of(engine.kind, engine.version.as_deref());
    let (Some(rules), Some(Ok(loaded))) = (rules, scoring.library().known(model)) else {
        return Ok(differences);
    };

    // Before 0.33, vLLM's `/tokenize` does not know the format of gpt-oss.
    let knows_chats = !loaded.model.is_harmony() || rules.since(0, 33, 0);
    let client = EngineClient::new(engine.location.clone(), scoring.engines().key.clone());

    // The probes must have a name that this engine knows.
    let served = scoring.engines().served();
    let is_ours = |id: &&str| served.find(id).is_some_and(|(base, ..)| base == model);
    let listed = engine.models.iter().flat_map(|list| list.base_models());
    let name = listed.map(|listed| listed.id.as_str()).find(is_ours);

    for probe in Probe::all(name.unwrap_or(model)) {
        if probe.is_chat && !knows_chats {
            continue;
        }
        let Some(ours) = own_tokens(scoring, model, &probe).await else {
            continue;
        };
        let theirs = match probe.ask(&client).await {
            Ok(theirs) => theirs,
            Err(error) if error.is_refusal() => continue,
            // The engine has no such route.
            Err(
                TokenizeError::NoTokens(_)
                | TokenizeError::Status(StatusCode::NOT_FOUND | StatusCode::FORBIDDEN),
            ) => break,
            Err(error) => return Err(error),
        };

        let identified = IdentifiedEngine::new(engine.location.address, rules);
        let template = template_of(scoring, model, &loaded);
        let difference = Difference::first(&ours, &theirs, identified, template);
        differences.extend(difference.map(|difference| ProbeDifference {
            is_chat: probe.is_chat,
            text: format!("{difference}, in the probe \"{}\"", probe.name),
        }));
    }
    Ok(differences)
}

async fn own_tokens(scoring: &Arc<Scoring>, model: &str, probe: &Probe) -> Option<Vec<TokenId>> {
    let scoring = Arc::clone(scoring);
    let model = model.to_owned();
    let input = probe.input();

    let tokenize = move || {
        let parsed = scoring.prompts().parse(input, &Default::default()).ok()?;
        let prepared = scoring
            .prompts()
            .prepare(&model, parsed, Default::default());
        let Ok(Prepared::Tokens(mut prompt)) = prepared else {
            return None;
        };
        prompt.tokenize(usize::MAX).ok()?;
        Some(prompt.text.into_ids())
    };
    spawn_blocking(tokenize).await.ok()?
}
