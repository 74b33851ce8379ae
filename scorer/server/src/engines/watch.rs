//! Background tasks that keep the scorer's records of engines current: their model names,
//! tokenizers and rules for rendering prompts.

mod probe_series;
mod probing;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use common_engine::Descriptions;
use common_server::escape::shell_word;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use probing::{TICK, probe_engines};
use tokio::time::sleep;

use super::registry::Engines;

const FORGET_INTERVAL: Duration = Duration::from_secs(1);

const SETTINGS_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped, or until `own_pool` is.
pub(crate) async fn follow(engines: &Arc<Engines>, own_pool: Option<Descriptions>) {
    tokio::select! {
        () = follow_own_pool(engines, own_pool) => {}
        () = forget_unlisted_engines(engines) => {}
        () = probe_engines(engines) => {}
        () = log_missing_tokenizers(engines) => {}
        () = report_unused_settings(engines) => {}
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

async fn forget_unlisted_engines(engines: &Engines) {
    loop {
        sleep(FORGET_INTERVAL).await;
        engines.forget_unlisted();
        engines.publisher_clients.drop_stale();
    }
}

async fn log_missing_tokenizers(engines: &Engines) {
    let mut logged = HashSet::new();
    loop {
        sleep(TICK).await;

        let missing = engines.models_without_tokenizer();
        for model in missing.difference(&logged) {
            let name = shell_word(model);
            tracing::warn!(
                model,
                reason = engines
                    .models
                    .library()
                    .stall(model)
                    .map(tracing::field::display),
                "no tokenizer: prompts are compared as text unless engines tokenize them; \
                 --model {name}=DIRECTORY or --model {name}=HUB_NAME loads one"
            );
        }
        logged = missing;
    }
}

/// An ingestor applies a model's settings by the name in the events. It may get these before it knows an
/// engine's other names, and a later change of the settings would empty the engine's entries.
async fn report_unused_settings(engines: &Engines) {
    let findings = FindingReporter::default();
    loop {
        sleep(SETTINGS_INTERVAL).await;

        let catalog = engines.models.catalog();
        let unused = engines.other_names().into_iter().filter_map(|names| {
            let stored = names.model;
            let settings = engines.settings_of(&catalog, &stored)?;
            let name = &settings.name;
            (settings.has_event_settings && *name != stored).then(|| Finding {
                level: Level::Warning,
                kind: FindingKind::ModelSettingsUnused,
                subject: format!("model {stored}"),
                seen: format!("its KV events are indexed without the profile, gpu_only and reports_reuse of {name}"),
                expected: "these settings under the name that the events have".to_owned(),
                fix: format!("in models, give {stored} an entry with the same settings"),
            })
        });
        findings.set(unused.collect());
    }
}
