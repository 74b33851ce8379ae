//! Adds the model of a traffic policy to the configuration, so that a standalone needs only
//! manifests.

use std::collections::BTreeSet;
use std::sync::Arc;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use futures::future::BoxFuture;
use pool_discovery::{DeclaredBlockHashing, PoolView, Strategy};
use proto_model::Profile;
use proto_model::engine::HashAlgorithm;
use scorer_prompt::{Engine, ModelLibrary};
use tokio::sync::watch;

use crate::models::{EngineSection, ModelSection};

/// The `--prefix-caching-hash-algo` that engines must use when a policy asks for precise routing.
const ALGORITHM: HashAlgorithm = HashAlgorithm::Sha256Cbor64;

/// A policy and the configuration disagree about a model.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "models {model}: {key} is {configured}, but the pool's traffic policy says {policy_key} \
     {policy}: set both to what the engines are started with, or leave models[].{key} out"
)]
pub struct PolicyConflict {
    model: String,
    key: &'static str,
    configured: String,
    policy_key: &'static str,
    policy: String,
}

/// Adds the model that a pool's policy names, or returns `None` if it names none. If the model is
/// configured already, the policy only fills in unset values: `--model NAME=DIR`, for example, sets
/// only the tokenizer's location.
///
/// # Errors
/// If the policy and the configuration set different values.
pub fn add_policy_model<'a>(
    models: &'a mut Vec<ModelSection>,
    view: &PoolView,
) -> Result<Option<&'a ModelSection>, PolicyConflict> {
    let Strategy::Tracking(routing) = &view.strategy else {
        return Ok(None);
    };
    let Some(source) = routing.model.as_ref() else {
        return Ok(None);
    };

    // Engines usually serve `Qwen/Qwen3-32B` as `Qwen3-32B`.
    let short = source.rsplit('/').next().unwrap_or(source);
    let names = names(source, short, view);

    // A model with the policy's own name is preferred to one with a name that the pool serves.
    let by_policy = |model: &ModelSection| has_name(model, source) || has_name(model, short);
    let by_pool = |model: &ModelSection| names.iter().any(|name| has_name(model, name));
    let configured = models
        .iter()
        .position(by_policy)
        .or_else(|| models.iter().position(by_pool));
    let index = configured.unwrap_or_else(|| {
        models.push(ModelSection::named(short));
        models.len() - 1
    });

    let unused_names: Vec<_> = names
        .into_iter()
        .filter(|name| !models.iter().any(|model| has_name(model, name)))
        .collect();
    let model = &mut models[index];
    let of_pool = unused_names
        .iter()
        .filter(|name| *name != source && *name != short);
    model.pool_names.extend(of_pool.cloned());
    model.aliases.extend(unused_names);

    complete(model, source, routing)?;
    Ok(Some(model))
}

fn has_name(model: &ModelSection, name: &str) -> bool {
    model.name == name || model.aliases.iter().any(|alias| alias == name)
}

/// Gives the library the tokenizer of a policy that arrives or changes after the start, under each
/// name of the model. Its blocks are then keyed by the tokens in events, which needs no seed.
/// `running` are the models that the process has started with. Never completes.
pub fn follow_policy_model(
    configured: Vec<ModelSection>,
    running: Vec<ModelSection>,
    mut views: watch::Receiver<Arc<PoolView>>,
    library: Arc<ModelLibrary>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let reporter = FindingReporter::default();
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            match apply_late_policy(configured.clone(), &running, &view, &library) {
                Ok(()) => reporter.set(Vec::new()),
                Err(error) => reporter.set(vec![Finding {
                    level: Level::Error,
                    kind: FindingKind::InvalidConfiguration,
                    subject: "the traffic policy's model".to_owned(),
                    seen: format!("{error:#}"),
                    expected: "a policy that fits the models of this process".to_owned(),
                    fix: "correct the policy or the configuration, and restart the process"
                        .to_owned(),
                }]),
            }

            if views.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    })
}

fn apply_late_policy(
    mut models: Vec<ModelSection>,
    running: &[ModelSection],
    view: &PoolView,
    library: &Arc<ModelLibrary>,
) -> anyhow::Result<()> {
    let Some(model) = add_policy_model(&mut models, view)? else {
        return Ok(());
    };

    // A model that had a tokenizer at the start keeps it, so the policy must still agree with it.
    if let Some(started) = running.iter().find(|started| started.name == model.name)
        && started.source.is_some()
    {
        let had_no_hash_rules = started.engine.is_none() && started.block_size.is_none();
        let has_same_rules =
            started.engine == model.engine && started.block_size == model.block_size;
        anyhow::ensure!(
            (had_no_hash_rules || has_same_rules) && started.source == model.source,
            "it has changed since the start"
        );
        return Ok(());
    }

    let source = super::source(model.source.as_deref().unwrap_or_default(), model)?;
    for name in model.aliases.iter().chain([&model.name]) {
        library.assign(name, source.location.clone());
    }
    Ok(())
}

/// All names of the model. An InferenceModel counts only if requests keep its name. One with other
/// targets may stand for adapters, whose blocks differ from the model's.
fn names(source: &str, short: &str, view: &PoolView) -> BTreeSet<String> {
    let served = view.models.iter().filter(|(name, rule)| {
        let mut targets = rule.targets.iter().map(|target| &target.name);
        targets.all(|target| target == *name)
    });
    [source, short]
        .into_iter()
        .chain(served.map(|(name, _)| name.as_str()))
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Fills in what the configuration leaves open.
fn complete(
    model: &mut ModelSection,
    source: &str,
    routing: &DeclaredBlockHashing,
) -> Result<(), PolicyConflict> {
    if let Some(configured) = model.block_size
        && let Some(policy) = routing.block_size
        && configured != policy
    {
        return Err(PolicyConflict {
            model: model.name.clone(),
            key: "block_size",
            configured: configured.to_string(),
            policy_key: "blockSize",
            policy: policy.to_string(),
        });
    }
    model.block_size = model.block_size.or(routing.block_size);
    model.source.get_or_insert_with(|| source.to_owned());

    // The engines' hashes cannot be computed without a seed. SGLang has no seed.
    if let Some(seed) = routing.hash_seed
        && matches!(model.server, Engine::Vllm(_))
    {
        complete_hash_rules(model, seed.to_string())?;
    }
    Ok(())
}

fn complete_hash_rules(model: &mut ModelSection, seed: String) -> Result<(), PolicyConflict> {
    let Some(engine) = &mut model.engine else {
        model.profile = Profile::Engine;
        model.engine = Some(EngineSection {
            algorithm: ALGORITHM,
            hash_seed: Some(seed),
            version: None,
            lookahead_tokens: 0,
        });
        return Ok(());
    };

    let configured = engine.hash_seed.get_or_insert_with(|| seed.clone());
    if *configured != seed {
        return Err(PolicyConflict {
            model: model.name.clone(),
            key: "engine.hash_seed",
            configured: configured.clone(),
            policy_key: "hashSeed",
            policy: seed,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pool_discovery::{Criticality, ModelRoutingRule, TargetModel};

    use super::*;

    fn rule(targets: &[&str]) -> ModelRoutingRule {
        let targets = targets.iter().map(|name| TargetModel {
            name: (*name).to_owned(),
            weight: 1,
        });
        ModelRoutingRule {
            criticality: Criticality::Standard,
            targets: targets.collect(),
        }
    }

    fn view(hash_seed: Option<u64>) -> PoolView {
        PoolView {
            strategy: Strategy::Tracking(DeclaredBlockHashing {
                block_size: Some(64),
                hash_seed,
                model: Some("Qwen/Qwen3-32B".to_owned()),
            }),
            models: [
                ("served".to_owned(), rule(&["served"])),
                ("adapter".to_owned(), rule(&["adapter-1"])),
            ]
            .into(),
            ..PoolView::default()
        }
    }

    /// A list with the policy's model, and where it is.
    fn added(mut models: Vec<ModelSection>, view: &PoolView) -> ModelSection {
        add_policy_model(&mut models, view)
            .unwrap()
            .unwrap()
            .clone()
    }

    #[test]
    fn pool_policy_yields_complete_model_settings() {
        let model = added(Vec::new(), &view(Some(42)));

        assert_eq!(model.name, "Qwen3-32B");
        assert_eq!(model.aliases, ["Qwen/Qwen3-32B", "served"]);
        let base_names = crate::models::aliases(std::slice::from_ref(&model));
        assert_eq!(
            Vec::from_iter(base_names.keys()),
            ["Qwen/Qwen3-32B", "Qwen3-32B"]
        );
        assert_eq!(model.source.as_deref(), Some("Qwen/Qwen3-32B"));
        assert_eq!(
            (model.profile, model.block_size),
            (Profile::Engine, Some(64))
        );

        let engine = model.engine.as_ref().unwrap();
        assert_eq!(engine.algorithm, ALGORITHM);
        assert_eq!(engine.hash_seed.as_deref(), Some("42"));
        assert!(engine.hasher().is_ok());
    }

    #[test]
    fn policy_without_a_hash_seed_selects_the_content_profile() {
        let model = added(Vec::new(), &view(None));
        assert_eq!((model.profile, model.engine), (Profile::Content, None));
    }

    #[test]
    fn a_tokenizer_given_by_flag_gets_the_policys_settings() {
        for name in ["Qwen/Qwen3-32B", "Qwen3-32B", "served"] {
            let flag = ModelSection {
                source: Some("/models/qwen".to_owned()),
                ..ModelSection::named(name)
            };
            let mut models = vec![ModelSection::named("another"), flag];

            let model = add_policy_model(&mut models, &view(Some(42)))
                .unwrap()
                .unwrap()
                .clone();

            assert_eq!(models.len(), 2);
            assert_eq!(model.name, name);
            assert_eq!(model.source.as_deref(), Some("/models/qwen"));
            let mut names = model.aliases.clone();
            names.push(model.name);
            names.sort();
            assert_eq!(names, ["Qwen/Qwen3-32B", "Qwen3-32B", "served"]);
            let seed = model.engine.unwrap().hash_seed;
            assert_eq!(
                (model.profile, model.block_size, seed.as_deref()),
                (Profile::Engine, Some(64), Some("42"))
            );
        }
    }

    #[test]
    fn policy_conflicting_with_model_settings_is_refused() {
        let whole = added(Vec::new(), &view(Some(42)));
        let again = added(vec![whole.clone()], &view(Some(42)));
        assert_eq!(again, whole);

        let smaller = ModelSection {
            block_size: Some(16),
            ..whole.clone()
        };
        let conflict = add_policy_model(&mut vec![smaller], &view(Some(42))).unwrap_err();
        let said = conflict.to_string();
        assert!(
            said.contains("block_size is 16") && said.contains("blockSize 64"),
            "{said}"
        );

        let conflict = add_policy_model(&mut vec![whole], &view(Some(7))).unwrap_err();
        assert!(conflict.to_string().contains("hashSeed 7"), "{conflict}");
    }

    #[test]
    fn policy_leaves_sglang_profile_and_other_models_unchanged() {
        let sglang = ModelSection {
            server: Engine::Sglang(None),
            ..ModelSection::named("Qwen3-32B")
        };
        let model = added(vec![sglang], &view(Some(42)));
        assert_eq!((model.profile, model.engine), (Profile::Content, None));

        let mut taken = vec![
            ModelSection::named("Qwen3-32B"),
            ModelSection::named("served"),
        ];
        add_policy_model(&mut taken, &view(None)).unwrap();
        assert_eq!(taken[0].aliases, ["Qwen/Qwen3-32B"]);
        assert_eq!(taken[1], ModelSection::named("served"));

        let mut none = Vec::new();
        assert_eq!(add_policy_model(&mut none, &PoolView::default()), Ok(None));
        assert!(none.is_empty());
    }
}
