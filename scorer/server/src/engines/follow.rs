//! Follows what engines say about themselves: their names, their tokenizers and their rules.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use common_engine::{Descriptions, EngineDescription};
use tokio::time::sleep;

use super::adapter_paths;
use super::probing::probe_new_versions;
use super::served::ServedModels;
use crate::scoring::Scoring;

/// How often tokenizers and versions are looked at.
pub(super) const TICK: Duration = Duration::from_millis(250);

/// The engines that a scorer knows of.
#[derive(Debug, Default)]
pub(super) struct DescribedEngines {
    /// The pool of this process.
    pub(super) own: Vec<Arc<EngineDescription>>,
    /// The pools of the pickers in other processes.
    remote: Vec<Arc<EngineDescription>>,
}

impl DescribedEngines {
    /// Each engine once. The first description counts.
    fn all(&self) -> Vec<Arc<EngineDescription>> {
        let mut seen = HashSet::new();
        let all = self.own.iter().chain(&self.remote);
        all.filter(|engine| seen.insert(&engine.location))
            .cloned()
            .collect()
    }
}

impl Scoring {
    /// Takes the names and rules of this process's pool, and starts to load the tokenizers of new
    /// models.
    pub fn describe(&self, engines: &[Arc<EngineDescription>]) {
        self.engines().adapters.write().own = adapter_paths(engines);

        let mut described = self.engines().described.lock();
        described.own = engines.to_vec();
        self.take_descriptions(&described.all());
    }

    /// The same for the pools of all pickers in other processes.
    pub fn describe_remote(&self, engines: Vec<Arc<EngineDescription>>) {
        let mut described = self.engines().described.lock();
        described.remote = engines;
        self.take_descriptions(&described.all());
    }

    fn take_descriptions(&self, engines: &[Arc<EngineDescription>]) {
        let served = Arc::new(ServedModels::new(engines, self.catalog(), self.library()));
        let before = std::mem::replace(&mut *self.engines().served.write(), Arc::clone(&served));

        let pool: Vec<_> = engines
            .iter()
            .map(|engine| (engine.location.address.to_string(), engine.only_decodes))
            .collect();
        for stored_blocks in self.replicas().stored_blocks() {
            stored_blocks.describe_engines(&pool);
        }

        let library = self.library();
        for (name, base) in served.bases() {
            // Events may have any of the names.
            for name in base.names.iter().map(String::as_str).chain([name]) {
                library.describe(name, base.root.as_deref(), base.renderings.most_common());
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
        () = probe_new_versions(scoring) => {}
        () = end_outdated_findings(scoring) => {}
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

/// The findings about a rendering end with its last engine.
async fn end_outdated_findings(scoring: &Scoring) {
    loop {
        let agreement = &scoring.engines().agreement;
        agreement.retain(|model, rules| scoring.rules_in_use(model).contains(&rules));
        sleep(TICK).await;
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
                "no tokenizer: prompts are compared as text; \
                 --model {model}=DIRECTORY or --model {model}=HUB_NAME makes it exact"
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
    let configured = scoring.catalog().models().map(|model| model.name.as_str());

    let absent =
        listed().filter(|name| !library.is_loading(name) && library.loaded(name).is_none());
    let stalled = listed()
        .chain(configured)
        .filter(|name| library.stall(name).is_some());
    absent.chain(stalled).map(str::to_owned).collect()
}
