//! Sends the probes to one engine of each version, and compares its tokens with its own rendering.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineClient, EngineDescription};
use http::StatusCode;
use proto_model::TokenId;
use scorer_prompt::{Engine, with_causes};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::call::TokenizeError;
use super::clients::IdentifiedEngine;
use super::comparisons::{Difference, template_of};
use super::follow::TICK;
use super::renderings::rules_of;
use super::served::ServedModels;
use super::{Probe, agreement::ProbeDifference};
use crate::scoring::Scoring;
use crate::tokenize::Prepared;

/// How long until probes are repeated that had no answer, or whose rendering is in doubt.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// A model at one kind and version of engine.
#[derive(PartialEq, Eq, Hash)]
struct ModelVersion {
    model: String,
    version: String,
    /// The rules by which the scorer renders its side. Settings can make them another version's.
    rules: Engine,
}

/// The last probes of one [`ModelVersion`].
struct ProbeRound {
    ended_at: Instant,
    is_answered: bool,
    /// Counts the rounds, so that each goes to another engine.
    number: usize,
}

/// Never returns.
pub(super) async fn probe_new_versions(scoring: &Arc<Scoring>) {
    let agreement = &scoring.engines().agreement;
    let mut rounds: HashMap<ModelVersion, ProbeRound> = HashMap::new();
    loop {
        let served = scoring.engines().served();
        let versions = engines_by_version(&served);

        // The findings about a version end with its last engine.
        for (gone, _) in rounds.extract_if(|key, _| !versions.contains_key(key)) {
            agreement.probed(&gone.model, gone.rules, &gone.version, Vec::new());
        }

        for (key, engines) in versions {
            let last = rounds.get(&key);
            if is_probe_due(scoring, &key, last) {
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
            if let Some(version) = &engine.version
                && let Some(rules) = base
                    .renderings
                    .rules_at(&engine.location.address.to_string())
            {
                let key = ModelVersion {
                    model: model.to_owned(),
                    version: format!("{} {version}", engine.kind),
                    rules,
                };
                versions.entry(key).or_default().push(engine);
            }
        }
    }
    versions
}

fn is_probe_due(scoring: &Scoring, key: &ModelVersion, last: Option<&ProbeRound>) -> bool {
    if scoring.library().loaded(&key.model).is_none() {
        return false;
    }
    let Some(last) = last else {
        return true;
    };

    let agreement = &scoring.engines().agreement;
    let is_in_doubt = !last.is_answered || agreement.has_finding(&key.model, key.rules);
    is_in_doubt && last.ended_at.elapsed() >= PROBE_INTERVAL
}

/// Sends all probes to one engine, and records which of them differ.
async fn probe(
    scoring: &Arc<Scoring>,
    ModelVersion {
        model,
        version,
        rules,
    }: &ModelVersion,
    engine: &EngineDescription,
    number: usize,
) -> ProbeRound {
    let compared = compare(scoring, model, *rules, engine).await;
    let round = ProbeRound {
        ended_at: Instant::now(),
        is_answered: compared.is_ok(),
        number,
    };

    match compared {
        Ok(differences) => scoring
            .engines()
            .agreement
            .probed(model, *rules, version, differences),
        Err(error) => {
            let error = with_causes(&error);
            tracing::debug!(engine = &engine.name, error, "probes have no response");
        }
    }
    round
}

/// The probes that differ. A probe that either side refuses says nothing.
async fn compare(
    scoring: &Arc<Scoring>,
    model: &str,
    rules: Engine,
    engine: &EngineDescription,
) -> Result<Vec<ProbeDifference>, TokenizeError> {
    let mut differences = Vec::new();
    let version = rules_of(engine.kind, engine.version.as_deref());
    let (Some(version), Some(Ok(loaded))) = (version, scoring.library().known(model)) else {
        return Ok(differences);
    };

    // Before 0.33, vLLM's `/tokenize` does not know the format of gpt-oss.
    let rendering = scoring.library().try_get_for(model, rules);
    let is_harmony = rendering.is_ok_and(|rendering| rendering.is_harmony());
    let knows_chats = !is_harmony || version.since(0, 33, 0);
    let client = EngineClient::new(engine.location.clone(), scoring.engines().key_for(engine));

    // The probes must have a name that this engine knows.
    let served = scoring.engines().served();
    let is_ours = |id: &&str| served.find(id).is_some_and(|(base, ..)| base == model);
    let listed = engine.models.iter().flat_map(|list| list.base_models());
    let name = listed.map(|listed| listed.id.as_str()).find(is_ours);

    for probe in Probe::all(name.unwrap_or(model)) {
        if probe.is_chat && !knows_chats {
            continue;
        }
        let Some(ours) = own_tokens(scoring, model, rules, &probe).await else {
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

        let identified = IdentifiedEngine::new(engine.location.address, version);
        let template = template_of(scoring, model, &loaded);
        let difference = Difference::first(&ours, &theirs, identified, template);
        differences.extend(difference.map(|difference| ProbeDifference {
            is_chat: probe.is_chat,
            text: format!("{difference}, in the probe \"{}\"", probe.name),
        }));
    }
    Ok(differences)
}

async fn own_tokens(
    scoring: &Arc<Scoring>,
    model: &str,
    rules: Engine,
    probe: &Probe,
) -> Option<Vec<TokenId>> {
    let scoring = Arc::clone(scoring);
    let model = model.to_owned();
    let input = probe.input();

    let tokenize = move || {
        let parsed = scoring.prompts().parse(input, &Default::default()).ok()?;
        let prepared = scoring
            .prompts()
            .prepare(&model, rules, parsed, Default::default());
        let Ok(Prepared::Tokens(mut prompt)) = prepared else {
            return None;
        };
        prompt.tokenize(usize::MAX).ok()?;
        Some(prompt.text.into_ids())
    };
    spawn_blocking(tokenize).await.ok()?
}
