//! Checks of the scorer's stores, memory and models.

use std::collections::BTreeSet;

use common_server::escape::shell_word;
use common_server::finding::{Finding, FindingKind, Level};
use indexer_store::WITH_TLS;
use proto_api::v1::{ModelInfo, ReplicaState, StatsResponse};

/// A replica that is older than this is reported, even if it counts as live.
const AGE_LIMIT_MS: u64 = 10_000;

const CHECK_TOKENIZER: &str = "check that models[].source has the engines' tokenizer, that \
    models[].chat_template and chat_template_kwargs equal the engines' own, and that models[].server names \
    no other version";

const SEE_KNOWN_GAPS: &str = "see the known gaps in docs/reference/kv-events.md";

const FIX_ENGINES: &str = "fix the engines' error, so that they tokenize for KVAtlas";

/// Checks that the scorer follows its stores, and that the index is not full.
pub(super) fn index(stats: &StatsResponse) -> Vec<Finding> {
    let mut found = Vec::new();

    // Without a list of stores, the totals describe the only replica.
    if stats.stores.is_empty() {
        let subject = "replica".to_owned();
        found.extend(not_followed(
            subject,
            stats.state,
            stats.age_ms,
            &stats.trouble,
        ));
    }
    for store in &stats.stores {
        if let Some(replica) = &store.standing {
            let subject = format!("replica of {}", replica.cluster);
            found.extend(not_followed(
                subject,
                replica.state,
                replica.age_ms,
                &store.trouble,
            ));
        }
    }

    if stats.left_out > 0 {
        found.push(Finding {
            level: Level::Error,
            kind: FindingKind::IndexFull,
            subject: "index".to_owned(),
            seen: format!(
                "its memory is full ({} MiB); {} entries were left out",
                stats.bytes >> 20,
                stats.left_out
            ),
            expected: "room for everything that engines hold".to_owned(),
            fix: "raise scorer.index_memory, and restart the scorer; until then matches may be \
                     short"
                .to_owned(),
        });
    }
    found
}

fn not_followed(subject: String, state: i32, age_ms: u64, problem: &str) -> Option<Finding> {
    let state = ReplicaState::try_from(state).unwrap_or(ReplicaState::Unspecified);
    if state == ReplicaState::Live && age_ms <= AGE_LIMIT_MS {
        return None;
    }

    if problem.is_empty() {
        return Some(behind(subject, state, age_ms));
    }

    let more = if state == ReplicaState::Starting {
        "If the store is an entry of scorer.stores, set its tls or redis there, not in the section store"
    } else {
        "Until then the scorer uses the index that it has"
    };
    let fix = format!(
        "if the store is down, bring the store back. On Raft, `kvatlas store status --at NODE` {WITH_TLS} \
         shows its nodes. Otherwise check the scorer's network path and credentials. {more}"
    );

    Some(Finding {
        level: Level::Error,
        kind: FindingKind::IndexStale,
        subject,
        seen: format!("not up to date for {} s: {problem}", age_ms / 1000),
        expected: "changes, or a heartbeat each second".to_owned(),
        fix,
    })
}

/// The finding for a replica whose connection to the store has no error.
fn behind(subject: String, state: ReplicaState, age_ms: u64) -> Finding {
    let seconds = age_ms / 1000;
    let seen = match state {
        ReplicaState::Starting => {
            format!("the scorer is loading the index, {seconds} s after its start")
        }
        _ => format!("the scorer is {seconds} s behind its store, and its connection has no error"),
    };

    Finding {
        level: Level::Error,
        kind: FindingKind::IndexStale,
        subject,
        seen,
        expected: "an index that is less than a few seconds old".to_owned(),
        fix:
            "wait, if the scorer has just started or reconnected. Otherwise it probably cannot keep \
                 up: give it more CPU, or more bandwidth to the store"
                .to_owned(),
    }
}

pub(super) fn models(stats: &StatsResponse) -> Vec<Finding> {
    let models = &stats.models;
    let mut found: Vec<_> = models.iter().flat_map(mixed_block_sizes).collect();
    found.extend(models.iter().filter_map(|model| two_names(model, models)));
    found.extend(
        models
            .iter()
            .filter_map(|model| unusable_tokenizer(model, models)),
    );
    found.extend(models.iter().filter_map(different_tokens));
    found
}

/// Kinds and versions have block sizes of their own, so only the engines of one rendering are compared.
fn mixed_block_sizes(model: &ModelInfo) -> Vec<Finding> {
    let mut groups: Vec<(BTreeSet<u32>, String)> = Vec::new();
    for rendering in &model.renderings {
        let sizes = rendering.block_sizes.iter().copied().collect();
        groups.push((sizes, format!(" at {}", rendering.engine)));
    }
    if groups.is_empty() {
        let sizes = model.spaces.iter().map(|space| space.block_size).collect();
        groups.push((sizes, String::new()));
    }

    for (sizes, _) in &mut groups {
        sizes.retain(|size| !is_chunk_size(model, *size));
    }

    groups
        .iter()
        .filter(|(sizes, _)| sizes.len() > 1)
        .map(|(sizes, engines)| Finding {
            level: Level::Warning,
            kind: FindingKind::BlockSizesDiffer,
            subject: format!("model {}", model.name),
            seen: format!("block sizes {sizes:?}{engines}"),
            expected: "one --block-size for all engines of one kind and version".to_owned(),
            fix: "every size is scored correctly, but each costs its own pass over the prompt"
                .to_owned(),
        })
        .collect()
}

/// An offload tier's chunks have a size of their own. Unlike the GPU's blocks, they hide their extra keys.
fn is_chunk_size(model: &ModelInfo, size: u32) -> bool {
    let mut of_size = model.spaces.iter().filter(|space| space.block_size == size);
    model.spaces.iter().any(|space| !space.extras_hidden)
        && of_size.all(|space| space.extras_hidden)
}

fn two_names(model: &ModelInfo, models: &[ModelInfo]) -> Option<Finding> {
    let name = &model.name;
    let other = other_name(model, models)?;
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::ModelNameMismatch,
        subject: format!("model {name}"),
        seen: format!("engines announce {name}, and none announces {other}"),
        expected: "one name for one model".to_owned(),
        fix: format!(
            "if both are the same model, add {name} to the aliases of {other} in models, and \
             leave out an entry of its own"
        ),
    })
}

fn unusable_tokenizer(model: &ModelInfo, models: &[ModelInfo]) -> Option<Finding> {
    let is_usable = model.tokenizer && model.tokenizer_error.is_empty();
    if is_usable || model.tokenizer_unneeded || other_name(model, models).is_some() {
        return None;
    }

    let name = &model.name;
    let subject = format!("model {name}");
    let engines = engines_fix(model);
    Some(match model.tokenizer_error.as_str() {
        "" => Finding {
            level: Level::Warning,
            kind: FindingKind::TokenizerMissing,
            subject,
            seen: with_engine_error(
                "no tokenizer: only token ids and block keys can be scored",
                model,
            ),
            expected: "a source for its tokenizer and chat template".to_owned(),
            fix: format!(
                "--model {}=DIRECTORY, or models[].source in the configuration; or {engines}",
                shell_word(name)
            ),
        },
        error if model.tokenizer => Finding {
            level: Level::Warning,
            kind: FindingKind::TokenizerError,
            subject,
            seen: with_engine_error(error, model),
            expected: "the tokens of its chats, from its files or from its engines".to_owned(),
            fix: format!("{engines}; until then chats are routed by their text"),
        },
        error => Finding {
            level: Level::Error,
            kind: FindingKind::TokenizerError,
            subject,
            seen: with_engine_error(error, model),
            expected: "a tokenizer and chat template that can be loaded".to_owned(),
            fix: format!(
                "fix the reported problem, and the scorer retries with the next request for the \
                 model; or {engines}"
            ),
        },
    })
}

/// What it takes for the model's engines to tokenise in the scorer's place.
fn engines_fix(model: &ModelInfo) -> String {
    match model.engine_error.as_str() {
        "" if model.tokens_from_engines => {
            "leave its requests to the engines, which tokenize them meanwhile".to_owned()
        }
        "" => "let its vLLM or SGLang engines tokenize: they are asked if they are in a pool \
               (--endpoint) and scorer.engines.prompts is not false"
            .to_owned(),
        error if error == model.tokenizer_error => "fix the reported problem".to_owned(),
        _ => FIX_ENGINES.to_owned(),
    }
}

fn different_tokens(model: &ModelInfo) -> Option<Finding> {
    if model.token_difference.is_empty() {
        return None;
    }

    // Only a comparison of tokens proves that they differ.
    let has_other_hits = model.token_difference.contains(scorer_server::OTHER_HITS);
    let check = if has_other_hits {
        format!(
            "the likeliest cause of other hits is another tokenizer or chat template, so \
             {CHECK_TOKENIZER}. Otherwise {SEE_KNOWN_GAPS}"
        )
    } else {
        CHECK_TOKENIZER.to_owned()
    };

    let (level, fix) = match model.engine_error.as_str() {
        "" if model.tokens_from_engines && has_other_hits => (
            Level::Error,
            format!(
                "the engines give tokens of this model, so the tokenizer is an unlikely cause; check \
                 whether docs/reference/models.md lists this model and engine as exact, and {SEE_KNOWN_GAPS}"
            ),
        ),
        "" if model.tokens_from_engines => (
            Level::Warning,
            format!(
                "these engines tokenize such requests for KVAtlas, which adds delay; to avoid it, {check}"
            ),
        ),
        "" => (
            Level::Error,
            format!(
                "{check}. `kvatlas doctor --engine http://ENGINE --model {}` compares known prompts",
                shell_word(&model.name)
            ),
        ),
        _ => (Level::Error, format!("{check}. Or {FIX_ENGINES}")),
    };

    Some(Finding {
        level,
        kind: FindingKind::TokensDiffer,
        subject: format!("model {}", model.name),
        seen: with_engine_error(&model.token_difference, model),
        expected: "the same token ids and cache hits here and at the engine".to_owned(),
        fix,
    })
}

/// The error names an engine, so it is no part of the fix.
fn with_engine_error(seen: &str, model: &ModelInfo) -> String {
    match model.engine_error.as_str() {
        error if error.is_empty() || error == seen => seen.to_owned(),
        error => format!("{seen}. The engines cannot tokenize for KVAtlas instead ({error})"),
    }
}

/// A configured model without engines that may be the same as `announced`. Engines often announce
/// the path that they loaded the model from.
fn other_name<'a>(announced: &ModelInfo, models: &'a [ModelInfo]) -> Option<&'a str> {
    if announced.publishers == 0 {
        return None;
    }
    models
        .iter()
        .find(|model| model.publishers == 0 && may_be_same(&announced.name, &model.name))
        .map(|model| model.name.as_str())
}

fn may_be_same(announced: &str, configured: &str) -> bool {
    // Two organisations may each have a model of the same name.
    let is_path = announced.starts_with('/');
    if !is_path && announced.contains('/') && configured.contains('/') {
        return false;
    }
    announced.rsplit('/').next() == configured.rsplit('/').next()
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{ModelRendering, StoreStanding, StoreStats};

    use super::*;

    #[test]
    fn missing_tokenizer_fix_quotes_the_name_from_an_event() {
        let model = ModelInfo {
            name: "q;date;$(date)".to_owned(),
            ..Default::default()
        };

        let fix = unusable_tokenizer(&model, &[]).unwrap().fix;

        assert!(
            fix.starts_with("--model 'q;date;$(date)'=DIRECTORY"),
            "{fix}"
        );
    }

    #[test]
    fn a_replica_that_follows_its_store_has_no_findings() {
        let stats = StatsResponse {
            state: ReplicaState::Live.into(),
            ..Default::default()
        };
        assert_eq!(index(&stats), []);
    }

    #[test]
    fn a_lost_store_is_named_with_the_reason() {
        let store = |cluster: &str, state: ReplicaState, problem: &str| StoreStats {
            standing: Some(StoreStanding {
                cluster: cluster.to_owned(),
                state: state.into(),
                ..Default::default()
            }),
            trouble: problem.to_owned(),
            ..Default::default()
        };
        let stats = StatsResponse {
            state: ReplicaState::Stale.into(),
            stores: vec![
                store("east", ReplicaState::Live, ""),
                store("west", ReplicaState::Stale, "no majority"),
            ],
            ..Default::default()
        };

        let found = index(&stats);

        assert_eq!(found.len(), 1);
        assert_eq!(found[0].subject, "replica of west");
        assert!(found[0].seen.contains("no majority"));
    }

    #[test]
    fn slow_scorer_is_reported_as_behind_and_not_as_an_outage() {
        let stats = StatsResponse {
            state: ReplicaState::Stale.into(),
            age_ms: 13_400,
            ..Default::default()
        };

        let found = index(&stats);

        assert!(found[0].seen.contains("13 s behind"), "{found:?}");
        assert!(found[0].fix.contains("more CPU"), "{found:?}");
    }

    #[test]
    fn other_hits_name_the_tokenizer_only_as_a_possible_cause() {
        let fix = |difference: &str| {
            let model = ModelInfo {
                token_difference: difference.to_owned(),
                ..Default::default()
            };
            different_tokens(&model).unwrap().fix
        };

        let of_hits = fix(scorer_server::OTHER_HITS);
        assert!(of_hits.starts_with("the likeliest cause"), "{of_hits}");
        assert!(of_hits.contains("known gaps"), "{of_hits}");
        assert!(fix("token 3 of a request is 7").starts_with("check that"));
    }

    #[test]
    fn engine_error_is_seen_and_stays_out_of_the_advice() {
        let stats = StatsResponse {
            models: vec![ModelInfo {
                token_difference: "token 3 of a request is 7".to_owned(),
                engine_error: "engine 10.0.0.1:8000: no route".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };

        let found = models(&stats);

        assert_eq!(found.len(), 2, "{found:?}");
        for finding in found {
            assert!(finding.seen.contains("10.0.0.1:8000"), "{finding:?}");
            assert!(finding.fix.ends_with(FIX_ENGINES), "{finding:?}");
            assert!(!finding.fix.contains("10.0.0.1"), "{finding:?}");
        }
    }

    #[test]
    fn a_full_index_names_the_setting() {
        let stats = StatsResponse {
            state: ReplicaState::Live.into(),
            left_out: 7,
            ..Default::default()
        };
        assert!(index(&stats)[0].fix.contains("scorer.index_memory"));
    }

    #[test]
    fn block_sizes_are_compared_within_a_rendering() {
        let seen = |vllm_sizes: &[u32]| {
            let rendering = |engine: &str, sizes: &[u32]| ModelRendering {
                engine: engine.to_owned(),
                block_sizes: sizes.to_vec(),
            };
            let model = ModelInfo {
                renderings: vec![rendering("vllm", vllm_sizes), rendering("sglang", &[1])],
                ..Default::default()
            };
            let found = mixed_block_sizes(&model).into_iter();
            found.map(|found| found.seen).collect::<String>()
        };

        assert_eq!(seen(&[16]), "");
        assert_eq!(seen(&[16, 32]), "block sizes {16, 32} at vllm");
    }

    #[test]
    fn offload_chunk_size_does_not_count_as_a_mixed_block_size() {
        let findings = |spaces: [(u32, bool); 2]| {
            let spaces = spaces.map(|(block_size, extras_hidden)| proto_api::v1::Space {
                block_size,
                extras_hidden,
                ..Default::default()
            });
            mixed_block_sizes(&ModelInfo {
                spaces: spaces.into(),
                ..Default::default()
            })
            .len()
        };

        assert_eq!(findings([(16, false), (256, true)]), 0);
        assert_eq!(findings([(16, false), (32, false)]), 1);
        assert_eq!(findings([(16, true), (32, true)]), 1);
    }

    #[test]
    fn model_announced_by_path_or_short_name_gets_alias_advice() {
        let model = |name: &str, publishers| ModelInfo {
            name: name.to_owned(),
            publishers,
            tokenizer: true,
            ..Default::default()
        };
        let found = |announced: &str, configured: &str| {
            let stats = StatsResponse {
                models: vec![model(announced, 1), model(configured, 0)],
                ..Default::default()
            };
            let found = models(&stats).into_iter().map(|found| found.fix);
            found.collect::<String>()
        };

        let fix = found("/mnt/models/org/q", "org/q");
        assert!(fix.contains("add /mnt/models/org/q to the aliases of org/q"));
        assert!(found("q", "org/q").contains("aliases"));
        assert_eq!(found("a/q", "b/q"), "", "another organisation's model");
        assert_eq!(found("org/r", "org/q"), "");
    }
}
