//! What the scorer keeps of one engine that serves a model.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::{EngineApiKey, EngineDescription, EngineKind};
use parking_lot::Mutex;
use scorer_prompt::Engine;
use tokio::time::Instant;

use super::clients::TokenizeClient;
use super::described::PoolMembership;
use super::probe_record::ProbeRecord;
use super::renderings::{RENDERINGS_MAX, RenderingId, rules_of};
use super::template::ChatTemplateFingerprint;

/// One model at one revision and run of a vLLM or SGLang. A restart makes a new one, which is probed.
#[derive(Debug)]
pub(crate) struct ModelEngine {
    /// As it was when this run was first seen.
    pub(crate) description: Arc<EngineDescription>,
    /// `ip:port`.
    pub(crate) address: String,
    /// The base model, and the engine's own name for it.
    pub(crate) model: String,
    pub(crate) listed_name: String,
    pub(crate) version: Engine,
    membership: PoolMembership,
    pub(crate) joined_at: Instant,
    pub(crate) client: Arc<TokenizeClient>,
    pub(crate) probes: Mutex<ProbeRecord>,
}

/// The engines' API key, and who is sent it.
#[derive(Clone, Copy)]
pub(super) struct ApiKeyPolicy<'a> {
    pub(crate) key: &'a EngineApiKey,
    pub(super) includes_untrusted: bool,
}

impl ModelEngine {
    /// The `known` record if it still holds, or else a new one. `None` for other kinds of engines.
    pub(super) fn keep_or_new(
        known: Option<&Arc<Self>>,
        description: &Arc<EngineDescription>,
        membership: PoolMembership,
        model: &str,
        listed_name: &str,
        key_policy: ApiKeyPolicy<'_>,
    ) -> Option<Arc<Self>> {
        let revision = &description.revision;
        let mut probes = ProbeRecord::default();
        if let Some(known) = known
            && known.description.revision == *revision
            && known.listed_name == listed_name
        {
            if known.description.run == description.run && known.membership == membership {
                return Some(Arc::clone(known));
            }
            probes.result.clone_from(&known.probes.lock().result);
        }

        let version = rules_of(revision.kind, revision.version.as_deref())?;
        let key = if membership == PoolMembership::Trusted || key_policy.includes_untrusted {
            key_policy.key.clone()
        } else {
            EngineApiKey::None
        };
        let location = &description.location;

        Some(Arc::new(Self {
            description: Arc::clone(description),
            address: location.address.to_string(),
            model: model.to_owned(),
            listed_name: listed_name.to_owned(),
            version,
            membership,
            joined_at: Instant::now(),
            client: Arc::new(TokenizeClient::new(location.clone(), key, Some(version))),
            probes: Mutex::new(probes),
        }))
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.membership == PoolMembership::Trusted
    }

    pub(crate) fn is_in_pool(&self) -> bool {
        self.membership != PoolMembership::Former
    }

    pub(crate) fn template(&self) -> Option<ChatTemplateFingerprint> {
        self.probes
            .lock()
            .result
            .as_ref()
            .map(|result| result.template)
    }
}

/// The rendering of each engine. Until an engine has told its version, it is taken to be like the others
/// of its kind. Until it has answered its probes, it is taken to be like most of its revision.
pub(super) fn renderings_of(engines: &[Arc<ModelEngine>]) -> Vec<(SocketAddr, RenderingId)> {
    let mut versions = HashMap::<EngineKind, Engine>::new();
    let mut templates = HashMap::<_, BTreeMap<_, usize>>::new();
    for engine in engines {
        let revision = &engine.description.revision;
        if revision.version.is_some() {
            versions.entry(revision.kind).or_insert(engine.version);
        }
        if let Some(template) = engine.template() {
            *templates
                .entry(revision)
                .or_default()
                .entry(template)
                .or_default() += 1;
        }
    }

    let with_rendering = |engine: &Arc<ModelEngine>| {
        let revision = &engine.description.revision;
        let rules = match (&revision.version, versions.get(&revision.kind)) {
            (None, Some(of_kind)) => *of_kind,
            _ => engine.version,
        };
        let most_common = || {
            let (template, _) = templates
                .get(revision)?
                .iter()
                .max_by_key(|(_, count)| **count)?;
            Some(*template)
        };

        let template = engine.template().or_else(most_common).unwrap_or_default();
        (engine.client.address(), RenderingId { rules, template })
    };
    engines.iter().map(with_rendering).collect()
}

/// One probe that differs for each template.
pub(super) fn differences_of(engines: &[Arc<ModelEngine>]) -> Vec<String> {
    let mut differences = BTreeMap::new();
    for engine in engines {
        if let Some(result) = &engine.probes.lock().result
            && let Some(difference) = &result.difference
        {
            differences
                .entry(result.template)
                .or_insert_with(|| difference.clone());
        }
    }
    differences.into_values().take(RENDERINGS_MAX).collect()
}
