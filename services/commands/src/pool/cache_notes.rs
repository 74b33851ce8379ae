//! What the commands that administer engines say about the engines' caches.
//!
//! A tier that a command cannot empty keeps the blocks of old weights, and a tier that it empties may
//! be shared with other engines. The index shows such tiers. Every process passes the request for it on
//! to a scorer, so the command needs no other address than its own.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use common_engine::Action;
use proto_model::Medium;
use router_monitor::{AdminCallResults, EngineAdminCallResult};
use serde::Deserialize;

use crate::cli::ConnectionArgs;
use crate::why::percent_encoded;

/// The longest time that a look at the index delays a command.
const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// The most engines that a note names.
const NAMED_MAX: usize = 3;

const REPLACED_ADAPTER: &str = "an engine has stored blocks for an earlier adapter of this name. If the \
    weights have changed and those blocks are still cached, KVAtlas predicts hits that will not happen, \
    or the engine answers from the old blocks. Run `kvatlas pool pause && kvatlas pool reset --offloaded \
    && kvatlas pool resume`, which aborts running requests, or give each version of an adapter its own \
    name";

const STORAGE_TIER: &str = "a storage tier, which `pause` and `reset` do not empty. Engines may answer \
    from its blocks of the old weights. Empty the tier while all engines that use it are paused: delete \
    vLLM's files or objects, or for SGLang run `kvatlas pool post /hicache/storage-backend/clear`";

const LMCACHE: &str = "chunks in LMCache. `pause` and `reset --offloaded` empty only the memory of \
    LMCacheMPConnector's servers, and engines may answer from other chunks of the old weights. Empty \
    LMCache's disk and remote backends while all engines that use them are paused. With \
    LMCacheConnectorV1, also restart the engines";

const LMCACHE_ADAPTERS: &str = "chunks in LMCache, whose keys name no adapter. Requests for the adapter \
    may be answered from the base model's chunks, and the other way round. Send a different \
    `cache_salt` for each adapter and version";

const UNKNOWN_TIERS: &str = "cannot read the index, so the engines' offload tiers are unknown. Engines may \
    answer from the old weights' blocks in a storage tier or in LMCache. Empty such a tier while all \
    engines that use it are paused";

const SHARED_TIER: &str = "a CPU tier that other engines may share, such as a Mooncake store or an \
    LMCache server. The command may have emptied that tier for all of them. To keep the caches, use \
    `kvatlas pool drain`";

const REFUSED_RESET: &str = "an engine refuses a reset while it runs requests. Pause the engines with \
    `kvatlas pool pause`, or drain one with `kvatlas pool drain ENDPOINT --wait`, and repeat the reset";

/// A page of `GET /v1/endpoints`.
#[derive(Deserialize)]
struct Page {
    endpoints: Vec<IndexedEngine>,
    #[serde(default)]
    next_page_token: String,
}

/// An engine, or one of its ranks.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct IndexedEngine {
    address: String,
    blocks: StorageBlocks,
    spaces: Vec<Space>,
    shared_tiers: Vec<String>,
    has_chunks: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StorageBlocks {
    disk: u64,
    remote: u64,
}

#[derive(Deserialize)]
struct Space {
    lora: Option<String>,
}

impl IndexedEngine {
    fn shares(&self, medium: Medium) -> bool {
        self.shared_tiers.iter().any(|tier| tier == medium.as_str())
    }

    fn has_storage(&self) -> bool {
        let has_blocks = self.blocks.disk > 0 || self.blocks.remote > 0;
        has_blocks || self.shares(Medium::Disk) || self.shares(Medium::Remote)
    }

    fn has_stored_adapter(&self, name: &str) -> bool {
        let mut spaces = self.spaces.iter();
        spaces.any(|space| space.lora.as_deref() == Some(name))
    }
}

/// `None` if the action's notes need no index, or no scorer answers. The command works without one.
pub(super) async fn fetch_index(
    ask: &ConnectionArgs,
    action: &Action,
) -> Option<Vec<IndexedEngine>> {
    match action {
        Action::LoadAdapter { .. }
        | Action::LoadWeights { .. }
        | Action::Pause
        | Action::ResetOffloaded => {}
        Action::UnloadAdapter { .. } | Action::Resume | Action::Reset | Action::Post { .. } => {
            return None;
        }
    }

    let deadline = Instant::now() + INDEX_TIMEOUT;
    let mut engines = Vec::new();
    let mut page_token = String::new();
    loop {
        let time_left = deadline.checked_duration_since(Instant::now())?;
        let url = format!("{}/v1/endpoints?page_token={page_token}", ask.http_url());
        let (_status, text) = ask.http_within(time_left, "GET", &url, None).await.ok()?;
        let page: Page = serde_json::from_str(&text).ok()?;

        engines.extend(page.endpoints);
        if page.next_page_token.is_empty() {
            return Some(engines);
        }
        page_token = page.next_page_token.bytes().map(percent_encoded).collect();
    }
}

/// `index` must be from before the action, because a new adapter's blocks look like the old one's.
pub(super) fn notes(
    action: &Action,
    index: Option<&[IndexedEngine]>,
    outcomes: &AdminCallResults,
) -> Vec<String> {
    let engines = outcomes.engines.iter();
    let succeeded = AffectedEngines {
        outcomes: engines.clone().filter(|engine| engine.ok).collect(),
        index: index.unwrap_or_default(),
    };

    let mut notes = Vec::new();
    match action {
        // An engine that still has the adapter rejects the load, so a repeated command replaces nothing.
        Action::LoadAdapter { name, .. } => {
            let holders = succeeded.names(|engine| engine.has_stored_adapter(name));
            if !holders.is_empty() {
                notes.push(REPLACED_ADAPTER.to_owned());
                notes.extend(succeeded.note(IndexedEngine::has_storage, STORAGE_TIER));
            }
            notes.extend(succeeded.note(|engine| engine.has_chunks, LMCACHE_ADAPTERS));
        }
        Action::LoadWeights { .. } if index.is_none() && !succeeded.outcomes.is_empty() => {
            notes.push(UNKNOWN_TIERS.to_owned());
        }
        Action::LoadWeights { .. } => notes.extend(succeeded.tiers_that_stay()),

        // vLLM resets its connector even if it refuses to reset the GPU's cache.
        Action::Pause | Action::ResetOffloaded => {
            let has_acted = |engine: &&EngineAdminCallResult| engine.ok || is_busy(engine);
            let acted = AffectedEngines {
                outcomes: engines.clone().filter(has_acted).collect(),
                ..succeeded
            };
            let may_share =
                |engine: &IndexedEngine| engine.shares(Medium::Cpu) || engine.has_chunks;
            notes.extend(acted.note(may_share, SHARED_TIER));
        }
        Action::UnloadAdapter { .. } | Action::Resume | Action::Reset | Action::Post { .. } => {}
    }

    if matches!(action, Action::Reset | Action::ResetOffloaded) && engines.clone().any(is_busy) {
        notes.push(REFUSED_RESET.to_owned());
    }
    notes
}

/// Whether the answer is a refusal to reset a cache that is in use. SGLang's has the status 400.
fn is_busy(engine: &EngineAdminCallResult) -> bool {
    engine.body["success"] == false || engine.status == Some(400)
}

struct AffectedEngines<'a> {
    outcomes: Vec<&'a EngineAdminCallResult>,
    index: &'a [IndexedEngine],
}

impl AffectedEngines<'_> {
    fn tiers_that_stay(&self) -> impl Iterator<Item = String> {
        let storage = self.note(IndexedEngine::has_storage, STORAGE_TIER);
        let lmcache = self.note(|engine| engine.has_chunks, LMCACHE);
        storage.into_iter().chain(lmcache)
    }

    /// Says which engines have `tier`. `None` if no engine has it.
    fn note(&self, has_tier: impl Fn(&IndexedEngine) -> bool, tier: &str) -> Option<String> {
        let names = self.names(has_tier);
        let listed = names[..names.len().min(NAMED_MAX)].join(", ");
        match names.len() {
            0 => None,
            1 => Some(format!("{listed} has {tier}")),
            2..=NAMED_MAX => Some(format!("{listed} have {tier}")),
            all => Some(format!("{listed} and {} more have {tier}", all - NAMED_MAX)),
        }
    }

    fn names(&self, is_wanted: impl Fn(&IndexedEngine) -> bool) -> Vec<&str> {
        let wanted = self.index.iter().filter(|engine| is_wanted(engine));
        let addresses: BTreeSet<_> = wanted.map(|engine| engine.address.as_str()).collect();

        // Events may name an engine without its port.
        let is_listed = |engine: &EngineAdminCallResult| {
            let address = engine.address;
            [
                address.to_string(),
                address.ip().to_string(),
                engine.name.clone(),
            ]
            .iter()
            .any(|name| addresses.contains(name.as_str()))
        };
        let listed = self.outcomes.iter().filter(|engine| is_listed(engine));
        listed.map(|engine| engine.name.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const ENGINE: &str = "10.0.0.1:8000";

    fn load_adapter() -> Action {
        Action::LoadAdapter {
            name: "sql".to_owned(),
            path: "/sql".to_owned(),
        }
    }

    fn load_weights() -> Action {
        let path = "/new".to_owned();
        Action::LoadWeights { path }
    }

    fn answer(status: u16, body: Value) -> AdminCallResults {
        let engine = EngineAdminCallResult {
            name: "a".to_owned(),
            address: ENGINE.parse().unwrap(),
            ok: status == 200 && body["success"] != false,
            status: Some(status),
            body,
            error: None,
        };
        AdminCallResults {
            engines: vec![engine],
        }
    }

    fn notes_with(action: &Action, indexed: Value, outcomes: &AdminCallResults) -> Vec<String> {
        let index = [serde_json::from_value(indexed).unwrap()];
        notes(action, Some(&index), outcomes)
    }

    #[test]
    fn adapter_is_replaced_only_where_an_engine_with_its_blocks_loads_it() {
        for (holder, adapter, status, expected) in [
            (ENGINE, "sql", 200, true),
            ("10.0.0.1", "sql", 200, true),
            (ENGINE, "sql", 400, false),
            (ENGINE, "chat", 200, false),
            ("10.0.0.2:8000", "sql", 200, false),
        ] {
            let indexed = json!({"address": holder, "spaces": [{"lora": adapter}]});

            let found = notes_with(&load_adapter(), indexed, &answer(status, Value::Null));

            let expected = Vec::from_iter(expected.then_some(REPLACED_ADAPTER));
            assert_eq!(found, expected, "{holder} {adapter} {status}");
        }
    }

    #[test]
    fn commands_name_the_tiers_that_stay_and_the_shared_ones_that_they_empty() {
        for (field, value, stays, is_shared) in [
            ("blocks", json!({"cpu": 9}), None, false),
            ("blocks", json!({"disk": 9}), Some(STORAGE_TIER), false),
            ("blocks", json!({"remote": 9}), Some(STORAGE_TIER), false),
            ("shared_tiers", json!(["disk"]), Some(STORAGE_TIER), false),
            ("shared_tiers", json!(["cpu"]), None, true),
            ("has_chunks", json!(true), Some(LMCACHE), true),
        ] {
            let indexed = json!({"address": ENGINE, "spaces": [{"lora": "sql"}], field: value});
            let said = |action| notes_with(&action, indexed.clone(), &answer(200, Value::Null));
            let of_engine =
                |tier: Option<&str>| Vec::from_iter(tier.map(|it| format!("a has {it}")));

            assert_eq!(said(load_weights()), of_engine(stays), "{indexed}");
            let for_adapter = stays.map(|tier| {
                if tier == LMCACHE {
                    LMCACHE_ADAPTERS
                } else {
                    tier
                }
            });
            assert_eq!(
                said(load_adapter())[1..],
                of_engine(for_adapter),
                "{indexed}"
            );

            let shared = of_engine(is_shared.then_some(SHARED_TIER));
            assert_eq!(said(Action::Pause), shared, "{indexed}");
            assert_eq!(said(Action::ResetOffloaded), shared, "{indexed}");
            assert!(said(Action::Reset).is_empty(), "{indexed}");
        }
    }

    #[test]
    fn load_weights_without_an_index_says_that_tiers_are_unknown() {
        let said = |status| notes(&load_weights(), None, &answer(status, Value::Null));

        assert_eq!(said(200), [UNKNOWN_TIERS]);
        assert!(said(500).is_empty());
    }

    #[test]
    fn only_a_reset_of_a_busy_engine_is_advised_to_pause_first() {
        for (status, body, is_advised) in [
            (200, json!({"success": false}), true),
            (400, json!("Flush cache failed."), true),
            (404, json!({"detail": "Not Found"}), false),
            (200, json!({"success": true}), false),
        ] {
            for action in [Action::Reset, Action::ResetOffloaded] {
                let said = notes(&action, None, &answer(status, body.clone()));
                assert_eq!(said, Vec::from_iter(is_advised.then_some(REFUSED_RESET)));
            }
        }
    }
}
