//! Tells operators why blocks with an unknown parent (parked blocks) cannot be linked into the
//! index, for example because the engine's hash seed is unknown.
//!
//! An open learning question alone is not reported: its prompt may have reached the engine without
//! passing any scorer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level};
use proto_model::linking::HashScheme;
use proto_model::{KeySpace, Lora, Medium};
use scorer_replica::{KnownPublisher, PublisherWithParkedBlocks, ReplicaContent};

use crate::engines::Engines;

/// How long blocks must have been parked.
const PARKED_MIN: Duration = Duration::from_secs(10);

/// How many prompts must have been tried, and how often the engine must have published meanwhile.
const TRIES_MIN: u32 = 4;

/// An adapter's parked blocks are not counted apart, so more of its prompts must have been tried.
const ADAPTER_TRIES_MIN: u32 = 16;

/// The third answer to a question comes after three seconds, in which no other scorer has closed it.
const ANSWERS_MIN: u32 = 3;

const LISTED_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnlinkedCause {
    HashSettings,
    ConfiguredSeed,
    AdapterHashes,
    AdapterPath,
    AdapterId,
    NoTokens,
}

/// `failures` says for each store why its last answer was not appended.
pub(super) fn examine(
    engines: &Engines,
    failures: impl Iterator<Item = Option<String>>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut by_cause: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (replica, failure) in engines.replicas.iter().zip(failures) {
        let content = replica.content();
        if let Some(failure) = failure
            && content.questions().has_answered(ANSWERS_MIN)
        {
            found.push(no_write_access(&failure));
        }

        let all_unlinked = content.questions().unlinked();
        for unlinked in all_unlinked {
            let directory = content.directory();
            if let Some(known) = directory.in_slot(unlinked.slot)
                && let Some(cause) = cause_of(engines, &content, known, &unlinked)
            {
                let model = unlinked
                    .space
                    .lora
                    .as_ref()
                    .unwrap_or(&unlinked.space.model);
                let name = format!("{} ({model})", known.name.endpoint.address());
                by_cause.entry(cause).or_default().insert(name);
            }
        }
    }

    found.extend(by_cause.iter().map(|(cause, names)| cause.finding(names)));
    found
}

fn cause_of(
    engines: &Engines,
    content: &ReplicaContent,
    known: &KnownPublisher,
    unlinked: &PublisherWithParkedBlocks,
) -> Option<UnlinkedCause> {
    let attempts = unlinked.attempts;
    if attempts.keyless_since?.elapsed() < PARKED_MIN || known.statuses_while_parked < TRIES_MIN {
        return None;
    }

    if let Some(adapter) = &unlinked.space.lora
        && !unlinked.has_mismatch
        && attempts.prompts_hashed > 0
    {
        if attempts.prompts_hashed < ADAPTER_TRIES_MIN {
            return None;
        }
        if !has_path(engines, &unlinked.space.model, adapter) {
            return Some(UnlinkedCause::AdapterPath);
        }
        if unlinked.scheme == Some(HashScheme::Sglang) {
            return Some(UnlinkedCause::AdapterId);
        }
    }

    if unlinked.scheme.is_some() || known.learning?.has_proven_hashes {
        return None;
    }
    if unlinked.has_mismatch {
        return Some(cause_of_other_hashes(engines, &unlinked.space));
    }

    let listed = content.index().held_by(known.holder?)[Medium::Gpu as usize];
    if known.status.as_ref()?.parked <= listed {
        None
    } else if attempts.prompts_hashed >= TRIES_MIN {
        Some(cause_of_other_hashes(engines, &unlinked.space))
    } else if attempts.prompts_hashed == 0 && attempts.prompts_without_tokens >= TRIES_MIN {
        Some(UnlinkedCause::NoTokens)
    } else {
        None
    }
}

fn cause_of_other_hashes(engines: &Engines, space: &KeySpace) -> UnlinkedCause {
    let catalog = engines.models.catalog();
    let settings = engines.settings_of(&catalog, &space.model);
    let hasher = settings.and_then(|model| model.hasher.as_ref());

    if space.lora.is_some() {
        UnlinkedCause::AdapterHashes
    } else if hasher.is_some_and(|hasher| hasher.rules().seed.is_some()) {
        UnlinkedCause::ConfiguredSeed
    } else {
        UnlinkedCause::HashSettings
    }
}

fn has_path(engines: &Engines, model: &str, adapter: &str) -> bool {
    let catalog = engines.models.catalog();
    let settings = engines.settings_of(&catalog, model);
    let configured = settings.and_then(|model| model.adapter(adapter));
    let lora = configured.cloned().unwrap_or_else(|| Lora::named(adapter));

    let possible = engines.with_paths(&lora);
    possible.iter().any(|lora| lora.path.is_some())
}

impl UnlinkedCause {
    fn finding(self, engines: &BTreeSet<String>) -> Finding {
        let (subject, reason, fix) = match self {
            Self::HashSettings => (
                "hash settings",
                "no known hash settings give the parents' hashes for the prompts that this scorer sees",
                "if the engines set PYTHONHASHSEED, put its value into models[].engine.hash_seed and \
                 their algorithm into models[].engine.algorithm. Without it, vLLM before 0.29 and the \
                 xxhash algorithms use a random seed: restart them with PYTHONHASHSEED=0. Prompts that \
                 bypass KVAtlas or begin with an image cannot be linked with any seed",
            ),
            Self::ConfiguredSeed => (
                "hash seed",
                "the configured hash seed does not give the parents' hashes",
                "compare models[].engine.hash_seed with these engines' PYTHONHASHSEED",
            ),
            Self::AdapterHashes => (
                "hashes of adapters",
                "the adapter's path and the known hash settings do not give the parents' hashes",
                "compare models[].adapters[].path, if it is set, with the adapter's `root` in the \
                 engine's /v1/models. If the path is right, the engines need a PYTHONHASHSEED that is \
                 0 or equals models[].engine.hash_seed",
            ),
            Self::AdapterPath => (
                "adapters",
                "this scorer does not know the adapter's path, which engines include in their hashes",
                "set models[].adapters[].path to the adapter's `root` in the engine's /v1/models",
            ),
            Self::AdapterId => (
                "adapters of SGLang",
                "the adapter's name and path do not give SGLang's hashes",
                "name the adapter in SGLang's --lora-paths. If it must be loaded at run time, unload it \
                 and load it again, so that SGLang publishes all its blocks",
            ),
            Self::NoTokens => (
                "no tokens",
                "this scorer gets only block keys, or text for which it has no tokenizer",
                "send token IDs, or send text and give the scorer a tokenizer with --model NAME=SOURCE",
            ),
        };

        let first: Vec<_> = engines
            .iter()
            .take(LISTED_MAX)
            .map(String::as_str)
            .collect();
        let names = match engines.len() - first.len() {
            0 => first.join(", "),
            more => format!("{} and {more} more", first.join(", ")),
        };
        let seen =
            format!("blocks of {names} wait for parents whose events were missed, and {reason}");
        warning(FindingKind::UnlinkedBlocks, subject, seen, fix)
    }
}

fn no_write_access(failure: &str) -> Finding {
    let seen = format!(
        "this scorer has found blocks that the index asks for, and cannot store them: {failure}"
    );
    let fix = "if the store is down, bring it back. Otherwise let a scorer that gets prompts write to \
                  the store, as it does to record routes";
    warning(FindingKind::ScorerCannotWrite, "no write access", seen, fix)
}

fn warning(kind: FindingKind, subject: &str, seen: String, fix: &str) -> Finding {
    Finding {
        level: Level::Warning,
        kind,
        subject: format!("unlinked blocks: {subject}"),
        seen,
        expected:
            "an engine's cache is learnt after a few requests; until then it is routed by estimates"
                .to_owned(),
        fix: fix.to_owned(),
    }
}
