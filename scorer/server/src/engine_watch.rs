//! Follows what engines say about themselves: their names, their tokenizers and their rules.

mod probe_series;
mod probing;

use std::collections::HashSet;
use std::sync::Arc;

use common_engine::Descriptions;
use tokio::time::sleep;

use crate::engines::Engines;
use probing::{TICK, probe_engines};

/// Runs until it is dropped, or until `own_pool` is.
pub(crate) async fn follow(engines: &Arc<Engines>, own_pool: Option<Descriptions>) {
    tokio::select! {
        () = follow_own_pool(engines, own_pool) => {}
        () = probe_engines(engines) => {}
        () = log_missing_tokenizers(engines) => {}
    }
}

async fn follow_own_pool(engines: &Engines, own_pool: Option<Descriptions>) {
    let Some(mut descriptions) = own_pool else {
        return std::future::pending().await;
    };

    descriptions.mark_changed();
    while descriptions.changed().await.is_ok() {
        engines.describe(&descriptions.borrow_and_update());
    }
}

async fn log_missing_tokenizers(engines: &Engines) {
    let mut logged = HashSet::new();
    loop {
        sleep(TICK).await;

        let missing = engines.models_without_tokenizer();
        for model in missing.difference(&logged) {
            tracing::warn!(
                model,
                reason = engines
                    .models
                    .library()
                    .stall(model)
                    .map(tracing::field::display),
                "no tokenizer: prompts are compared as text unless engines tokenize them; \
                 --model {model}=DIRECTORY or --model {model}=HUB_NAME loads one"
            );
        }
        logged = missing;
    }
}
