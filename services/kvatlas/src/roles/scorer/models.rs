//! Waits for a scorer's tokenizers, and gives it the reloaded section `models`.
//!
//! A further change of `models` waits until the tokenizers of the previous change have loaded.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use scorer_prompt::{LOAD_MAX, LibraryError};
use scorer_server::Scorer;
use services_config::{Config, models_settings};
use tokio::sync::oneshot;

use crate::roles::ReloadedConfigReceiver;

/// How often a new scorer polls whether its models are loaded.
const LOADING_TICK: Duration = Duration::from_millis(10);

pub(super) async fn wait_for_tokenizers(scorer: &Scorer) {
    let loaded = async {
        while scorer.models().is_preparing() {
            tokio::time::sleep(LOADING_TICK).await;
        }
    };
    // Requests can start one load after another.
    let _ = tokio::time::timeout(LOAD_MAX, loaded).await;
}

pub(super) async fn follow(scorer: Arc<Scorer>, mut reloads: ReloadedConfigReceiver) {
    let findings = FindingReporter::default();
    loop {
        let config = reloads.next().await;
        match reload(Arc::clone(&scorer), config).await {
            Ok(failed) => findings.set(failed.iter().map(kept_tokenizer).collect()),
            Err(error) => tracing::error!(error = format!("{error:#}"), "models not reloaded"),
        }
    }
}

async fn reload(scorer: Arc<Scorer>, config: Arc<Config>) -> Result<Vec<(String, LibraryError)>> {
    let (done, result) = oneshot::channel();
    let work = move || {
        let failed = models_settings(&config).map(|models| scorer.scoring().set_models(models));
        done.send(failed).ok();
    };

    // A download on one of the runtime's blocking threads would delay the end of the process.
    thread::Builder::new()
        .name("reload models".to_owned())
        .spawn(work)?;
    result.await?
}

fn kept_tokenizer((model, error): &(String, LibraryError)) -> Finding {
    Finding {
        level: Level::Error,
        kind: FindingKind::TokenizerError,
        subject: format!("the changed tokenizer of model {model}"),
        seen: with_causes(error),
        expected: "a tokenizer that can be loaded".to_owned(),
        fix: "correct the model's settings, or send SIGHUP to try again. Until then the \
                 previous tokenizer stays in use"
            .to_owned(),
    }
}
