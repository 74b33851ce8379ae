//! What the scorer learns from engines.
//!
//! | question | modules |
//! |---|---|
//! | which engines serve a model, and which of them render alike | `follow`, `served`, `model_engine`, `adapters`, `renderings` |
//! | which engine a caller's name stands for | `aliases` |
//! | how large an engine's caches are | `cache_sizes` |
//! | which template an engine has | `probing`, `probe_round`, `probes`, `template` |
//! | the tokens of a prompt that the scorer cannot make | `asking`, `budget`, `latency`, `selection`, `publishers`, `render`, `clients`, `call` |
//! | whether the tokens are right | `agreement`, `answers`, `hits`, `comparisons` |

mod adapters;
mod agreement;
mod aliases;
mod answers;
mod asking;
mod budget;
mod cache_sizes;
mod call;
mod clients;
mod comparisons;
mod follow;
mod hits;
mod latency;
mod model_engine;
mod probe_round;
mod probes;
mod probing;
mod publishers;
mod render;
mod renderings;
mod selection;
mod served;
mod template;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use common_engine::EngineKey;
use common_server::metrics::Registry;
use parking_lot::{Mutex, RwLock};
use proto_api::Input;

use adapters::KnownAdapters;
pub use adapters::{AdapterPaths, adapter_paths};
pub(crate) use agreement::APIS;
use agreement::Agreement;
pub use agreement::OTHER_HITS;
use asking::Asking;
pub(crate) use asking::{EngineQuery, TokenNeed};
pub(crate) use budget::EngineBudget;
pub use call::TokenizeError;
use comparisons::Comparisons;
use follow::DescribedEngines;
pub(crate) use follow::follow;
pub(crate) use hits::check_hits;
pub use probes::Probe;
use publishers::PublisherClients;
pub(crate) use renderings::{Rendering, RenderingId, Renderings};
use served::ServedModels;
use template::ProbedTemplate;

use crate::compat::OlderPickers;
use crate::settings::EngineSettings;

#[derive(Debug)]
pub(crate) struct Engines {
    pub(crate) settings: EngineSettings,
    key: EngineKey,
    described: Mutex<DescribedEngines>,
    served: RwLock<Arc<ServedModels>>,
    adapters: RwLock<KnownAdapters>,
    publishers: PublisherClients,
    pub(crate) older_pickers: OlderPickers,
    pub(crate) agreement: Agreement,
    asking: Asking,
    comparisons: Comparisons,
    /// Counts the prompts for engines, for the round-robin.
    turn: AtomicUsize,
}

impl Engines {
    pub(crate) fn new(settings: EngineSettings) -> Self {
        Self {
            key: EngineKey::from_file("scorer.engines.key_file", settings.key_file.clone()),
            described: Mutex::default(),
            served: RwLock::default(),
            adapters: RwLock::default(),
            publishers: PublisherClients::default(),
            older_pickers: OlderPickers::default(),
            agreement: Agreement::default(),
            asking: Asking::new(),
            comparisons: Comparisons::new(settings.compared),
            turn: AtomicUsize::new(0),
            settings,
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.asking.register(registry);
        self.comparisons.register(registry);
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
            return self.comparisons.difference(model);
        }
        Some(found.join("; "))
    }

    /// Empty while no pool is described.
    pub(crate) fn served(&self) -> Arc<ServedModels> {
        Arc::clone(&self.served.read())
    }

    /// Whether any model has several renderings.
    pub(crate) fn are_mixed(&self) -> bool {
        self.served.read().is_mixed
    }

    /// Whether a probe of any model differs.
    pub(crate) fn have_differences(&self) -> bool {
        self.served.read().has_differences
    }

    /// Empty for a model that no engine lists.
    pub(crate) fn renderings(&self, model: &str) -> Arc<Renderings> {
        let served = self.served.read();
        served
            .find(model)
            .map_or_else(Arc::default, |(_, base, _)| Arc::clone(&base.renderings))
    }

    /// That of `rendering`, or else that of most of the model's engines.
    pub(crate) fn template(&self, model: &str, rendering: Option<&Rendering>) -> ProbedTemplate {
        if let Some(rendering) = rendering {
            return rendering.template;
        }

        let served = self.served.read();
        let most_common = served
            .find(model)
            .and_then(|(_, base, _)| base.renderings.most_common());
        most_common.map(|id| id.template).unwrap_or_default()
    }

    /// Whether this prompt is sampled for a comparison with an engine's token ids.
    pub(crate) fn samples(&self, input: &Input) -> bool {
        input.is_body() && self.comparisons.sample()
    }
}
