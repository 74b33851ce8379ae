//! Follows what engines say about themselves: their names, their tokenizers and their rules.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use common_engine::{Descriptions, EngineDescription};
use tokio::time::sleep;

use super::adapter_paths;
use super::probing::probe_engines;
use super::served::ServedModels;
use crate::scoring::Scoring;

/// How often tokenizers and versions are looked at.
pub(super) const TICK: Duration = Duration::from_millis(250);

/// The engines that a scorer knows of.
#[derive(Debug, Default)]
pub(super) struct DescribedEngines {
    /// The pool of this process.
    own: Vec<Arc<EngineDescription>>,
    /// The pools of other processes that are known clients or operators.
    trusted: Vec<Arc<EngineDescription>>,
    /// The pools of all other processes.
    untrusted: Vec<Arc<EngineDescription>>,
}

impl DescribedEngines {
    /// An engine comes once for each process that describes it.
    pub(super) fn trusted(&self) -> impl Iterator<Item = &Arc<EngineDescription>> {
        self.own.iter().chain(&self.trusted)
    }

    /// Each engine once, and whether its description is trusted. The first description counts.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Arc<EngineDescription>, bool)> {
        let trusted = self.trusted().map(|engine| (engine, true));
        let untrusted = self.untrusted.iter().map(|engine| (engine, false));

        let mut seen = HashSet::new();
        trusted
            .chain(untrusted)
            .filter(move |&(engine, _)| seen.insert(&engine.location))
    }
}

impl Scoring {
    /// Takes the names and rules of this process's pool, and starts to load the tokenizers of new
    /// models.
    pub fn describe(&self, engines: &[Arc<EngineDescription>]) {
        self.engines().adapters.write().own = adapter_paths(engines);

        let mut described = self.engines().described.lock();
        described.own = engines.to_vec();
        self.take_descriptions(&described);
    }

    /// The same for the pools of all other processes. Anybody may have named the `untrusted` engines.
    pub fn describe_remote(
        &self,
        trusted: Vec<Arc<EngineDescription>>,
        untrusted: Vec<Arc<EngineDescription>>,
    ) {
        let mut described = self.engines().described.lock();
        described.trusted = trusted;
        described.untrusted = untrusted;
        self.take_descriptions(&described);
    }

    /// Sorts the engines into renderings again, after probes have found another template.
    pub(super) fn regroup_engines(&self) {
        self.take_descriptions(&self.engines().described.lock());
    }

    /// Follows a change of the configured models. What engines have said about the earlier tokenizers of the
    /// `changed` models is forgotten.
    pub(crate) fn compare_again(&self, changed: &BTreeSet<String>) {
        self.engines()
            .agreement
            .retain(|model, _| !changed.contains(model));

        let served = self.engines().served();
        for (_, base) in served.bases().filter(|(name, _)| changed.contains(*name)) {
            for engine in &base.engines {
                engine.probes.lock().make_due();
            }
        }
        self.regroup_engines();
    }

    fn take_descriptions(&self, engines: &DescribedEngines) {
        let served = Arc::new(ServedModels::new(engines, self));
        let before = std::mem::replace(&mut *self.engines().served.write(), Arc::clone(&served));

        let pool: Vec<_> = engines
            .all()
            .map(|(engine, _)| (engine.location.address.to_string(), engine.only_decodes))
            .collect();
        for stored_blocks in self.replicas().stored_blocks() {
            stored_blocks.describe_engines(&pool);
        }

        let library = self.library();
        for (name, base) in served.bases() {
            let rules = base.renderings.most_common().map(|id| id.rules);
            // Events may have any of the names.
            for name in base.names.iter().map(String::as_str).chain([name]) {
                library.describe(name, base.root.as_deref(), rules);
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

    /// Whether a tokenizer is loading and worth waiting for. A load that has stalled is a finding.
    pub fn is_preparing(&self) -> bool {
        self.library().is_making_progress()
    }
}

/// Runs until it is dropped, or until `own_pool` is.
pub(crate) async fn follow(scoring: &Arc<Scoring>, own_pool: Option<Descriptions>) {
    tokio::select! {
        () = follow_own_pool(scoring, own_pool) => {}
        () = probe_engines(scoring) => {}
        () = log_missing_tokenizers(scoring) => {}
    }
}

async fn follow_own_pool(scoring: &Scoring, own_pool: Option<Descriptions>) {
    let Some(mut descriptions) = own_pool else {
        return std::future::pending().await;
    };

    descriptions.mark_changed();
    while descriptions.changed().await.is_ok() {
        scoring.describe(&descriptions.borrow_and_update());
    }
}

async fn log_missing_tokenizers(scoring: &Scoring) {
    let mut logged = HashSet::new();
    loop {
        sleep(TICK).await;

        let missing = models_without_tokenizer(scoring);
        for model in missing.difference(&logged) {
            tracing::warn!(
                model,
                reason = scoring.library().stall(model).map(tracing::field::display),
                "no tokenizer: prompts are compared as text unless engines tokenize them; \
                 --model {model}=DIRECTORY or --model {model}=HUB_NAME loads one"
            );
        }
        logged = missing;
    }
}

/// The engines' models that have none, and all models whose load has stalled.
fn models_without_tokenizer(scoring: &Scoring) -> HashSet<String> {
    // Between a model's description and the start of its load, it would seem to have none.
    let _described = scoring.engines().described.lock();

    let library = scoring.library();
    let served = scoring.engines().served();
    let listed = || served.bases().map(|(name, _)| name);
    let catalog = scoring.catalog();
    let configured = catalog.models().map(|model| model.name.as_str());

    let absent =
        listed().filter(|name| !library.is_loading(name) && library.loaded(name).is_none());
    let stalled = listed()
        .chain(configured)
        .filter(|name| library.stall(name).is_some());
    absent.chain(stalled).map(str::to_owned).collect()
}
