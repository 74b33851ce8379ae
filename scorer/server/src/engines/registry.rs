//! [`Engines`] holds the records of the other modules, and answers the scorer's questions from them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use common_engine::{EngineApiKey, EngineDescription};
use parking_lot::{Mutex, RwLock};
use proto_api::v1::ModelNames;
use proto_api::{Candidate, Input, InvalidQuery};
use proto_model::Lora;
use scorer_prompt::{Engine, LibraryError};
use scorer_replica::{KnownPublisher, Replicas};

use super::adapters::{AdapterPaths, KnownAdapters, adapter_paths};
use super::agreement::TokenizationAgreement;
use super::comparisons::TokenComparisonSampler;
use super::described::{DescribedEngines, PoolMembership};
use super::model_engine::ApiKeyPolicy;
use super::names::ModelEngineGroup;
use super::other_hashes::EnginesWithUnknownHashes;
use super::publisher_clients::PublisherClients;
use super::renderings::{Rendering, RenderingId, Renderings};
use super::replaced_adapters::{OldAdapterBlocks, ReplacedAdapters};
use super::served::ServedModels;
use super::template::ChatTemplateFingerprint;
use super::unreported::PublishersWithUnreportedBlocks;
use crate::models::{ModelCatalog, ModelSettings, Models};
use crate::peers::PeerSamples;
use crate::settings::EngineSettings;
use crate::view::{DirectoryReadGuards, IndexReadView};

#[derive(Debug)]
pub struct Engines {
    /// Descriptions are read against the configured models, and tell which tokenizers to load.
    pub(crate) models: Arc<Models>,
    /// They have the engines that only events name.
    pub(crate) replicas: Replicas,
    /// All that is known of the engines of other clusters.
    pub(crate) peers: Arc<PeerSamples>,
    pub(crate) settings: EngineSettings,
    pub(crate) key: EngineApiKey,
    described: Mutex<DescribedEngines>,
    /// Until then, a scorer without descriptions expects some.
    descriptions_due: Mutex<Option<Instant>>,
    served: RwLock<Arc<ServedModels>>,
    unreported_blocks: RwLock<Arc<PublishersWithUnreportedBlocks>>,
    other_hashes: RwLock<Arc<EnginesWithUnknownHashes>>,
    adapters: RwLock<KnownAdapters>,
    replaced_adapters: RwLock<Arc<ReplacedAdapters>>,
    pub(crate) publisher_clients: PublisherClients,
    pub(crate) agreement: TokenizationAgreement,
    pub(crate) comparisons: TokenComparisonSampler,
}

impl Engines {
    pub(crate) fn new(settings: EngineSettings, models: Arc<Models>, replicas: Replicas) -> Self {
        let key = EngineApiKey::from_file("scorer.engines.key_file", settings.key_file.clone());
        Self {
            described: Mutex::default(),
            descriptions_due: Mutex::default(),
            served: RwLock::default(),
            unreported_blocks: RwLock::default(),
            other_hashes: RwLock::default(),
            adapters: RwLock::default(),
            replaced_adapters: RwLock::default(),
            publisher_clients: PublisherClients::new(
                settings.clone(),
                key.clone(),
                replicas.clone(),
            ),
            peers: Arc::default(),
            agreement: TokenizationAgreement::default(),
            comparisons: TokenComparisonSampler::new(settings.compared),
            settings,
            key,
            models,
            replicas,
        }
    }

    /// How the model's token ids here differ from those at its engines.
    pub(crate) fn difference(&self, model: &str) -> Option<String> {
        let served = self.served();
        let mut found = match served.find(model) {
            Some((_, base, _)) => base.differences.clone(),
            None => Vec::new(),
        };
        found.extend(self.agreement.findings(model));

        if found.is_empty() {
            return self.agreement.sample_difference(model);
        }
        Some(found.join("; "))
    }

    /// Empty while no pool is described.
    pub(crate) fn served(&self) -> Arc<ServedModels> {
        Arc::clone(&self.served.read())
    }

    pub(crate) fn unreported_blocks(&self) -> Arc<PublishersWithUnreportedBlocks> {
        Arc::clone(&self.unreported_blocks.read())
    }

    pub(crate) fn set_unreported_blocks(&self, found: PublishersWithUnreportedBlocks) {
        *self.unreported_blocks.write() = Arc::new(found);
    }

    /// `None` unless an engine of the model with this `stored` name is among them.
    pub(crate) fn other_hashes(&self, stored: &str) -> Option<Arc<EnginesWithUnknownHashes>> {
        let found = self.other_hashes.read();
        found.models.contains(stored).then(|| Arc::clone(&found))
    }

    /// Takes the subjects of the ingestors' findings `other_hashes`. Those that the index does not
    /// list yet need another call.
    pub fn set_other_hashes(&self, publishers: &HashSet<String>) {
        let view = IndexReadView::of(&self.replicas);
        let found = EnginesWithUnknownHashes::new(publishers, &view.directories());
        *self.other_hashes.write() = Arc::new(found);
    }

    /// Whether a probe of any model differs.
    pub(crate) fn have_differences(&self) -> bool {
        self.served.read().has_differences
    }

    /// Replaces each name that the index does not have by the addresses that it stands for.
    pub(crate) fn resolve_aliases(
        &self,
        candidates: &mut Vec<Candidate>,
    ) -> Result<(), InvalidQuery> {
        if candidates.iter().all(Candidate::has_ip_address) {
            return Ok(());
        }

        let served = self.served();
        let view = IndexReadView::of(&self.replicas);
        served.aliases.resolve(&view.directories(), candidates)
    }

    /// `None` unless the adapter's path has changed.
    pub(crate) fn old_blocks_of(&self, adapter: &str) -> Option<Arc<OldAdapterBlocks>> {
        self.replaced_adapters.read().of(adapter)
    }

    /// See [`KnownAdapters::with_paths`].
    pub(crate) fn with_paths(&self, lora: &Lora) -> Vec<Lora> {
        self.adapters.read().with_paths(lora)
    }

    /// The engines' models that have no tokenizer, and all models whose load has stalled.
    pub(crate) fn models_without_tokenizer(&self) -> HashSet<String> {
        // Between a model's description and the start of its load, it would seem to have none.
        let _described = self.described.lock();

        let library = self.models.library();
        let served = self.served();
        let listed = || served.bases().map(|(name, _)| name);
        let catalog = self.models.catalog();
        let configured = catalog.models().map(|model| model.name.as_str());

        let absent =
            listed().filter(|name| !library.is_loading(name) && library.loaded(name).is_none());
        let stalled = listed()
            .chain(configured)
            .filter(|name| library.stall(name).is_some());
        absent.chain(stalled).map(str::to_owned).collect()
    }

    /// The configured and the engines' models whose tokenizers have failed to load or have stalled.
    /// Starts the retries that are due.
    pub fn retry_failed_tokenizers(&self) -> BTreeSet<String> {
        let library = self.models.library();
        let catalog = self.models.catalog();
        let served = self.served();

        let configured = catalog.models().map(|model| model.name.as_str());
        configured
            .chain(served.bases().map(|(name, _)| name))
            .filter(|name| {
                matches!(library.known(name), Some(Err(_))) || library.stall(name).is_some()
            })
            .filter(|name| library.try_get(name).is_err())
            .map(str::to_owned)
            .collect()
    }

    /// Whether this prompt is sampled for a comparison with an engine's token ids.
    pub(crate) fn samples(&self, input: &Input) -> bool {
        input.is_body() && self.comparisons.sample()
    }
}

/// From the names in the index to those of queries and settings.
impl Engines {
    /// Tells the publishers that a query for `name` covers.
    pub(crate) fn covered_by(
        &self,
        name: &str,
        directories: &DirectoryReadGuards<'_>,
    ) -> impl Fn(&KnownPublisher) -> bool + use<> {
        let catalog = self.models.catalog();
        let name = catalog.own_name(name);
        let mut parts = self.served().names.indexed_parts(name, directories);
        if parts.is_empty() {
            parts.push(Arc::new(ModelEngineGroup::unlisted(name)));
        }

        move |known| {
            let address = known.name.endpoint.address();
            parts
                .iter()
                .any(|part| known.serves(&part.stored) && part.covers(address))
        }
    }

    /// The settings of a stored name, or else of its base name.
    pub(crate) fn settings_of<'a>(
        &self,
        catalog: &'a ModelCatalog,
        stored: &str,
    ) -> Option<&'a ModelSettings> {
        let of_base = || catalog.find(self.served().names.base(stored));
        catalog
            .find(stored)
            .or_else(of_base)
            .map(|(model, _)| &**model)
    }

    /// `base`, unless only the stored name leads to a tokenizer, as a name on the hub can.
    pub(crate) fn tokenizer_name<'a>(&self, base: &'a str, stored: &'a str) -> &'a str {
        if base == stored || self.models.catalog().find(base).is_some() {
            return base;
        }

        let library = self.models.library();
        let has_tokenizer =
            |name| matches!(library.try_get(name), Ok(_) | Err(LibraryError::Loading));
        if !has_tokenizer(base) && has_tokenizer(stored) {
            stored
        } else {
            base
        }
    }

    /// The stored names of the pools' engines, in order, each with the other names that reach it. An
    /// entry without other names keeps a peer from guessing some.
    pub(crate) fn other_names(&self) -> Vec<ModelNames> {
        let catalog = self.models.catalog();
        let served = self.served();
        let view = IndexReadView::of(&self.replicas);
        let directories = view.directories();

        let mut by_stored = BTreeMap::<String, BTreeSet<String>>::new();
        for name in served.names.names() {
            for part in served.names.indexed_parts(name, &directories) {
                let others = by_stored.entry(part.stored.clone()).or_default();
                if part.stored != name {
                    others.insert(name.to_owned());
                }
                if let Some((model, None)) = catalog.find(name) {
                    others.extend(model.aliases.iter().cloned());
                }
            }
        }

        let listed = by_stored.into_iter().map(|(model, names)| ModelNames {
            model,
            other_names: names.into_iter().collect(),
        });
        listed.collect()
    }
}

/// What pools tell the scorer.
impl Engines {
    /// Takes the names and rules of this process's pool, and starts to load the tokenizers of new
    /// models.
    pub fn describe(&self, engines: &[Arc<EngineDescription>]) {
        self.change_adapters(|adapters| adapters.own = adapter_paths(engines));

        let mut described = self.described.lock();
        described.change(|pools| pools.own = engines.to_vec());
        self.drop_unlisted(&mut described);
        self.take_descriptions(&described);
    }

    /// The same for the pools of all other processes. Anybody may have named the `untrusted` engines.
    pub fn describe_remote(
        &self,
        trusted: Vec<Arc<EngineDescription>>,
        untrusted: Vec<Arc<EngineDescription>>,
    ) {
        let mut described = self.described.lock();
        described.change(|pools| {
            pools.trusted = trusted;
            pools.untrusted = untrusted;
        });
        self.drop_unlisted(&mut described);
        self.take_descriptions(&described);
    }

    /// Says that another scorer may know engines that this one will be told of within `time`.
    pub fn expect_descriptions(&self, time: Duration) {
        *self.descriptions_due.lock() = Some(Instant::now() + time);
    }

    pub(crate) fn are_names_pending(&self) -> bool {
        let due = *self.descriptions_due.lock();
        due.is_some_and(|due| Instant::now() < due) && self.served().bases().next().is_none()
    }

    /// Adds the engines that another scorer has as former ones.
    pub fn describe_former(&self, engines: Vec<Arc<EngineDescription>>) {
        let mut described = self.described.lock();
        let before = described.former.clone();
        described.former.extend(engines);
        described.change(|_| ());
        self.drop_unlisted(&mut described);
        if described.former != before {
            self.take_descriptions(&described);
        }
    }

    pub fn descriptions(&self, membership: PoolMembership) -> Vec<Arc<EngineDescription>> {
        self.described.lock().with(membership).cloned().collect()
    }

    /// Forgets the engines that have left both their pool and the index.
    pub(super) fn forget_unlisted(&self) {
        let mut described = self.described.lock();
        let before = described.former.len();
        self.drop_unlisted(&mut described);
        if described.former.len() < before {
            self.take_descriptions(&described);
        }
    }

    fn drop_unlisted(&self, described: &mut DescribedEngines) {
        if !self.replicas.any_complete() {
            return;
        }

        let view = IndexReadView::of(&self.replicas);
        let directories = view.directories();
        described.former.retain(|engine| {
            let address = engine.location.address.to_string();
            let mut listed = directories
                .iter()
                .flat_map(|directory| directory.at_address(&address));
            listed.any(|known| !known.is_routed_only())
        });
    }

    /// Sorts the engines into renderings again, after probes have found another template.
    pub(crate) fn regroup(&self) {
        self.take_descriptions(&self.described.lock());
    }

    /// Follows a change of the configured models. What engines have said about the earlier tokenizers of the
    /// `changed` models is forgotten.
    pub(crate) fn compare_again(&self, changed: &BTreeSet<String>) {
        self.agreement.retain(|model, _| !changed.contains(model));

        let served = self.served();
        for (_, base) in served.bases().filter(|(name, _)| changed.contains(*name)) {
            for engine in &base.engines {
                engine.probes.lock().make_due();
            }
        }
        self.regroup();
    }

    fn take_descriptions(&self, engines: &DescribedEngines) {
        let key_policy = ApiKeyPolicy {
            key: &self.key,
            includes_untrusted: self.settings.calls_publishers(),
        };
        let served = Arc::new(ServedModels::new(
            engines,
            &self.served(),
            &self.models,
            key_policy,
        ));
        let before = std::mem::replace(&mut *self.served.write(), Arc::clone(&served));

        let pool: Vec<_> = engines
            .all()
            .map(|(engine, _)| (engine.location.address.to_string(), engine.only_decodes))
            .collect();
        for stored_blocks in self.replicas.stored_blocks() {
            stored_blocks.describe_engines(&pool);
        }

        let library = self.models.library();
        for (name, base) in served.bases() {
            let rules = base.renderings.most_common().map(|id| id.rules);

            // Events may have any of the names. A name that several bases share keeps one description.
            let is_own = |other: &&str| served.find(other).is_none_or(|(own, ..)| own == name);
            let own_names = base.names.iter().map(String::as_str).filter(is_own);
            for name in own_names.chain([name]) {
                library.describe(name, base.root.as_deref(), rules);
            }

            let known = before.find(name);
            if known.is_none_or(|(_, known, _)| known.root != base.root) {
                // Starts the load. The library logs the reason of a failure.
                let _ = library.try_get(name);
            }
        }
    }

    /// Replaces the adapters of the pools of all pickers in other processes.
    pub fn describe_remote_adapters(&self, paths: AdapterPaths) {
        self.change_adapters(|adapters| adapters.remote = paths);
    }

    fn change_adapters(&self, change: impl FnOnce(&mut KnownAdapters)) {
        // Queries read the other two locks while they hold the index, so this one orders the changes.
        let _ordered = self.described.lock();
        let replaced = {
            let mut adapters = self.adapters.write();
            change(&mut adapters);
            adapters.take_replaced()
        };

        if !replaced.is_empty() {
            let earlier = Arc::clone(&self.replaced_adapters.read());
            let all = earlier.with(&replaced, &IndexReadView::of(&self.replicas));
            *self.replaced_adapters.write() = Arc::new(all);
        }
    }
}

/// Which rendering applies.
impl Engines {
    /// Whether any model has several renderings.
    pub(crate) fn are_mixed(&self) -> bool {
        self.served.read().is_mixed
    }

    /// Empty for a model that no engine lists.
    pub(crate) fn renderings(&self, model: &str) -> Arc<Renderings> {
        let served = self.served.read();
        served
            .find(model)
            .map_or_else(Arc::default, |(_, base, _)| Arc::clone(&base.renderings))
    }

    /// That of `rendering`, or else that of most of the model's engines.
    pub(crate) fn template(
        &self,
        model: &str,
        rendering: Option<&Rendering>,
    ) -> ChatTemplateFingerprint {
        if let Some(rendering) = rendering {
            return rendering.template;
        }

        let served = self.served.read();
        let most_common = served
            .find(model)
            .and_then(|(_, base, _)| base.renderings.most_common());
        most_common.map(|id| id.template).unwrap_or_default()
    }

    /// How prompts of `model` are rendered for the engine at `address`.
    pub(crate) fn rendering_at(&self, model: &str, address: &str) -> RenderingId {
        let id = self.renderings(model).id_at(address);
        id.unwrap_or_else(|| self.models.library().engine(model).into())
    }

    pub(crate) fn rules_at(&self, model: &str, address: &str) -> Engine {
        self.rendering_at(model, address).rules
    }

    /// Never empty.
    pub(crate) fn renderings_in_use(&self, model: &str) -> Vec<RenderingId> {
        match &self.renderings(model).ids[..] {
            [] => vec![self.models.library().engine(model).into()],
            ids => ids.to_vec(),
        }
    }

    /// `rendering`, or else that of most of the model's engines.
    pub(crate) fn rendering_for(&self, model: &str, rendering: Option<&Rendering>) -> RenderingId {
        RenderingId {
            rules: self.rules_for(model, rendering),
            template: self.template(model, rendering),
        }
    }

    /// The rules of `rendering`, or else those of most of the model's engines.
    pub(crate) fn rules_for(&self, model: &str, rendering: Option<&Rendering>) -> Engine {
        rendering.map_or_else(
            || self.models.library().engine(model),
            |rendering| rendering.rules,
        )
    }
}
