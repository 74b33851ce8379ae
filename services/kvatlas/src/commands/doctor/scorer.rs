//! Checks of the scorer's stores, memory and models.

use std::collections::{BTreeMap, BTreeSet};

use proto_api::v1::{ModelInfo, ReplicaState, StatsResponse};

use super::{Diagnosis, Level};

/// A replica that has had no message from its store for longer than this is reported.
const AGE_LIMIT_MS: u64 = 10_000;

/// Checks that the scorer follows its stores, and that the index is not full.
pub(super) fn index(stats: &StatsResponse) -> Vec<Diagnosis> {
    let each = stats.stores.iter().filter_map(|store| {
        let standing = store.standing.as_ref()?;
        let subject = format!("replica of {}", standing.cluster);
        not_followed(subject, standing.state, standing.age_ms, &store.trouble)
    });
    let only = || {
        not_followed(
            "replica".to_owned(),
            stats.state,
            stats.age_ms,
            &stats.trouble,
        )
    };
    let mut found: Vec<_> = match stats.stores.is_empty() {
        true => only().into_iter().collect(),
        false => each.collect(),
    };
    if stats.left_out > 0 {
        found.push(Diagnosis {
            level: Level::Error,
            subject: "index".to_owned(),
            seen: format!(
                "its memory is full ({} MiB); {} entries were left out",
                stats.bytes >> 20,
                stats.left_out
            ),
            expected: "room for everything that engines hold".to_owned(),
            advice: "raise scorer.index_memory, and restart the scorer; until then matches may be \
                     short"
                .to_owned(),
        });
    }
    found
}

fn not_followed(subject: String, state: i32, age_ms: u64, trouble: &str) -> Option<Diagnosis> {
    let state = ReplicaState::try_from(state).unwrap_or(ReplicaState::Unspecified);
    if state == ReplicaState::Live && age_ms <= AGE_LIMIT_MS {
        return None;
    }
    let trouble = match trouble {
        "" => "no reason is known",
        trouble => trouble,
    };
    Some(Diagnosis {
        level: Level::Error,
        subject,
        seen: format!(
            "the store was last heard {} s ago: {trouble}",
            age_ms / 1000
        ),
        expected: "changes, or a sign of life each second".to_owned(),
        advice: "bring the store back (kvatlas store status --at NODE says how its nodes are); \
                 answers go on as of the last change"
            .to_owned(),
    })
}

pub(super) fn models(stats: &StatsResponse) -> Vec<Diagnosis> {
    let mut sizes: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
    for space in stats.models.iter().flat_map(|model| &model.spaces) {
        sizes
            .entry(&space.model)
            .or_default()
            .insert(space.block_size);
    }
    let mixed = sizes
        .iter()
        .filter(|(_, sizes)| sizes.len() > 1)
        .map(|(model, sizes)| Diagnosis {
            level: Level::Warning,
            subject: format!("model {model}"),
            seen: format!("block sizes {sizes:?}"),
            expected: "one --block-size for all engines of a model".to_owned(),
            advice: "every size is scored rightly, but each costs its own pass over the prompt"
                .to_owned(),
        });
    let renamed = stats.models.iter().filter_map(|model| {
        let other = other_name(model, stats)?;
        Some(Diagnosis {
            level: Level::Warning,
            subject: format!("model {}", model.name),
            seen: format!(
                "engines announce {}, and none announces {other}",
                model.name
            ),
            expected: "one name for one model".to_owned(),
            advice: format!(
                "if both are the same model, add {} to the aliases of {other} in models, and \
                 leave out an entry of its own",
                model.name
            ),
        })
    });
    let without_tokenizer = stats
        .models
        .iter()
        .filter(|model| !model.tokenizer || !model.tokenizer_error.is_empty())
        .filter(|model| !model.tokenizer_unneeded && other_name(model, stats).is_none())
        .map(|model| match model.tokenizer_error.as_str() {
            "" => Diagnosis {
                level: Level::Warning,
                subject: format!("model {}", model.name),
                seen: "no tokenizer: only token ids and block keys can be scored".to_owned(),
                expected: "a source for its tokenizer and chat template".to_owned(),
                advice: format!(
                    "--model {}=DIRECTORY, or models[].source in the configuration",
                    model.name
                ),
            },
            error if model.tokenizer => Diagnosis {
                level: Level::Warning,
                subject: format!("model {}", model.name),
                seen: error.to_owned(),
                expected: "the tokens of its chats, from its files or from its engines".to_owned(),
                advice: "mend what is named; until then chats are routed by their text".to_owned(),
            },
            error => Diagnosis {
                level: Level::Error,
                subject: format!("model {}", model.name),
                seen: error.to_owned(),
                expected: "a tokenizer and chat template that can be loaded".to_owned(),
                advice: "mend what is named; the scorer tries again by itself with the next \
                         request for the model"
                    .to_owned(),
            },
        });
    let different = stats
        .models
        .iter()
        .filter(|model| !model.token_difference.is_empty());
    let different = different.map(|model| Diagnosis {
        level: Level::Error,
        subject: format!("model {}", model.name),
        seen: model.token_difference.clone(),
        expected: "the same token ids and cache hits here and at the engine".to_owned(),
        advice: format!(
            "set models[].server, chat_template and chat_template_kwargs as the engines have them; \
             --engine http://ENGINE --model {} compares known prompts",
            model.name
        ),
    });
    mixed
        .chain(renamed)
        .chain(without_tokenizer)
        .chain(different)
        .collect()
}

/// A configured model without engines that may be the same as `announced`. Engines often announce
/// the path that they loaded the model from.
fn other_name<'a>(announced: &ModelInfo, stats: &'a StatsResponse) -> Option<&'a str> {
    let last = |name: &str| name.rsplit('/').next().map(str::to_owned);
    let may_be_same = |other: &&ModelInfo| {
        let (announced, other) = (&announced.name, &other.name);
        // Two organisations may have a model of the same name.
        let is_bare = !announced.contains('/') || !other.contains('/');
        (announced.starts_with('/') || is_bare) && last(announced) == last(other)
    };
    let unheard = stats.models.iter().filter(|model| model.publishers == 0);
    let mut others = unheard.filter(may_be_same).map(|model| model.name.as_str());
    others.next().filter(|_| announced.publishers > 0)
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{StoreStanding, StoreStats};

    use super::*;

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
        let store = |cluster: &str, state: ReplicaState, trouble: &str| StoreStats {
            standing: Some(StoreStanding {
                cluster: cluster.to_owned(),
                state: state.into(),
                ..Default::default()
            }),
            trouble: trouble.to_owned(),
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
    fn a_full_index_names_the_setting() {
        let stats = StatsResponse {
            state: ReplicaState::Live.into(),
            left_out: 7,
            ..Default::default()
        };
        assert!(index(&stats)[0].advice.contains("scorer.index_memory"));
    }

    #[test]
    fn a_path_and_a_name_for_one_model_lead_to_an_alias() {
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
            let found = models(&stats).into_iter().map(|found| found.advice);
            found.collect::<String>()
        };
        let advice = found("/mnt/models/org/q", "org/q");
        assert!(advice.contains("add /mnt/models/org/q to the aliases of org/q"));
        assert!(found("q", "org/q").contains("aliases"));
        assert_eq!(found("a/q", "b/q"), "", "another organisation's model");
        assert_eq!(found("org/r", "org/q"), "");
    }
}
