//! Records the loads and unloads among the requests that administer engines.

use std::collections::BTreeSet;
use std::sync::Arc;

use common_engine::Bytes;
use hashbrown::HashSet;
use http::{Method, Request};
use serde_json::Value;

use super::{AdapterCommandRecord, KeptAdapter};
use crate::{AdminCallTargets, Engine, EngineAdminCallResult, Engines};

const LOAD: &str = "/load_lora_adapter";
const UNLOAD: &str = "/unload_lora_adapter";

/// The options of vLLM 0.36 and SGLang 1.0 that an engine needs for a first load.
pub(super) const OPTIONS: [&str; 2] = ["is_3d_lora_weight", "pinned"];

/// A command that is on its way to the engines.
pub(crate) enum AdapterCommand {
    /// A record for the base model of each selected engine.
    Load(Vec<AdapterCommandRecord>),
    /// The records that were kept before.
    Unload(Vec<Arc<AdapterCommandRecord>>),
}

impl AdapterCommand {
    /// `None` for any other request, and for a load that is not meant for all engines of a model.
    pub(crate) fn begin(
        pool: &Engines,
        selection: &AdminCallTargets,
        request: &Request<Bytes>,
    ) -> Option<Self> {
        let route = request.uri().path().trim_start_matches("/v1");
        if request.method() != Method::POST || ![LOAD, UNLOAD].contains(&route) {
            return None;
        }

        let body: Value = serde_json::from_slice(request.body()).ok()?;
        let name = body["lora_name"].as_str()?;
        if route == UNLOAD {
            return Some(Self::Unload(record_unload(pool, selection, name)));
        }

        let is_for_models = selection.is_all || selection.model.is_some();
        if !is_for_models || !covers_base_models(pool, &selection.engines) {
            return None;
        }

        let path = body["lora_path"].as_str()?;
        let options = OPTIONS.into_iter().filter(|option| body[*option] == true);
        let record = |base_model| AdapterCommandRecord {
            version: 0,
            name: name.to_owned(),
            base_model,
            path: Some(path.to_owned()),
            options: options.clone().map(str::to_owned).collect(),
        };
        let records = base_models(&selection.engines).into_iter().map(record);
        Some(Self::Load(records.collect()))
    }

    pub(crate) fn finish(
        self,
        pool: &Engines,
        selected: &[Arc<Engine>],
        outcomes: &[EngineAdminCallResult],
    ) {
        match self {
            Self::Load(mut records) => {
                records.retain(|record| {
                    let mut all = selected.iter().zip(outcomes);
                    all.any(|(engine, outcome)| has_loaded(engine, outcome, record))
                });
                write(pool, records);
            }
            Self::Unload(before) => {
                let is_denied =
                    |outcome: &EngineAdminCallResult| matches!(outcome.status, Some(401 | 403));
                if outcomes.iter().any(is_denied) && !outcomes.iter().any(|outcome| outcome.ok) {
                    write(pool, before.into_iter().map(Arc::unwrap_or_clone));
                }
            }
        }
    }
}

/// Ends the keeping, unless other engines of the base model stay with the adapter. This comes before the request,
/// because its caller may not wait for every engine. Returns the records that were kept before.
fn record_unload(
    pool: &Engines,
    selection: &AdminCallTargets,
    name: &str,
) -> Vec<Arc<AdapterCommandRecord>> {
    let selected = &selection.engines;
    let others = unselected(pool, selected);
    let is_meant = |kept: &KeptAdapter| {
        let has_base = |engine: &Arc<Engine>| engine.lists_as_base(&kept.record.base_model);
        let is_for_all = selection.is_all && others.is_empty();
        kept.is_confirmed
            && kept.record.name == name
            && (is_for_all || selected.iter().any(has_base))
    };
    let before = pool
        .shared
        .kept_adapters
        .borrow()
        .changed_since(&mut 0, is_meant);

    let mut models = base_models(selected);
    for record in &before {
        models.insert(record.base_model.clone());
        for engine in selected {
            engine.note_unload(record);
        }
    }
    for engine in &others {
        if engine.lists(name) == Some(true) {
            models.retain(|model| !engine.lists_as_base(model));
        }
    }

    let unloaded = |base_model| AdapterCommandRecord {
        name: name.to_owned(),
        base_model,
        ..AdapterCommandRecord::default()
    };
    write(pool, models.into_iter().map(unloaded));
    before
}

/// An engine that already has the adapter answers with 400.
fn has_loaded(
    engine: &Engine,
    outcome: &EngineAdminCallResult,
    record: &AdapterCommandRecord,
) -> bool {
    if outcome.ok {
        return engine.lists_as_base(&record.base_model);
    }
    outcome.status == Some(400) && record.is_listed_by(engine)
}

fn write(pool: &Engines, records: impl IntoIterator<Item = AdapterCommandRecord>) {
    for record in records {
        pool.shared
            .kept_adapters
            .send_modify(|table| table.write(record));
        pool.shared.next_generation();
    }
}

/// Whether the selection has every engine of its base models.
fn covers_base_models(pool: &Engines, selected: &[Arc<Engine>]) -> bool {
    let models = base_models(selected);
    let is_alike = |engine: &Arc<Engine>| models.iter().any(|model| engine.lists_as_base(model));
    !unselected(pool, selected).iter().any(is_alike)
}

/// The first name that each engine lists for a base model.
fn base_models(engines: &[Arc<Engine>]) -> BTreeSet<String> {
    let first = |engine: &Arc<Engine>| Some(engine.models()?.base_models().next()?.id.clone());
    engines.iter().filter_map(first).collect()
}

fn unselected(pool: &Engines, selected: &[Arc<Engine>]) -> Vec<Arc<Engine>> {
    let selected: HashSet<_> = selected.iter().map(|engine| engine.id).collect();
    let is_other = |engine: &&Arc<Engine>| {
        engine.peer().is_none() && !engine.is_worker() && !selected.contains(&engine.id)
    };
    pool.current().all().filter(is_other).cloned().collect()
}
