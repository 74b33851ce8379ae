//! Decides when each engine gets the test prompts that reveal its chat template and tokenization: when it
//! joins or restarts, and then at long intervals.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use scorer_prompt::with_causes;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::probe_series::TokenizeProbeRunner;
use crate::engines::answers::TokenizeFailure;
use crate::engines::clients::RECHECK_INTERVAL;
use crate::engines::model_engine::ModelEngine;
use crate::engines::probe_record::ProbeRecord;
use crate::engines::registry::Engines;
use crate::engines::renderings::RenderingId;
use crate::engines::served::BaseModel;
use crate::engines::template::ChatTemplateFingerprint;
use crate::view::IndexReadView;

/// How often tokenizers and versions are looked at.
pub(super) const TICK: Duration = Duration::from_millis(250);

/// The budget: how many engines' probes begin in one [`TICK`], and how many run at once.
const SERIES_PER_TICK: usize = 2;
const SERIES_IN_FLIGHT: usize = 8;

/// The time between two repeated series, among all engines.
const REPEAT_GAP: Duration = Duration::from_secs(1);

/// For the engines of a suspect rendering.
const INTERVAL_WHILE_SUSPECT: Duration = Duration::from_secs(30);

/// After a series without an answer. It doubles up to [`RECHECK_INTERVAL`].
const FIRST_RETRY: Duration = Duration::from_secs(2);

/// So many retries do not wait behind the repeated series of a large fleet.
const URGENT_RETRIES: u32 = 3;

/// The most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProbePriority {
    /// The engine's result will stand for all engines of its revision that await their probes.
    FirstOfRevision,
    /// The newest first, so that a joining engine does not wait for the fleet of a new scorer.
    Joined(Reverse<Instant>),
    /// One of the first [`URGENT_RETRIES`].
    Retry,
    /// With the time since which the series is due.
    Repeat(Instant),
}

/// Never returns.
pub(super) async fn probe_engines(engines: &Arc<Engines>) {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut running = FuturesUnordered::new();
    let mut has_new_template = false;
    let mut next_repeat = Instant::now();
    loop {
        tokio::select! {
            Some(is_new) = running.next() => {
                has_new_template |= is_new;
                continue;
            }
            _ = tick.tick() => {}
        }

        if std::mem::take(&mut has_new_template) {
            engines.regroup();
        }
        // The findings about a rendering end with its last engine.
        let agreement = &engines.agreement;
        agreement.retain(|model, id| engines.renderings_in_use(model).contains(&id));

        let budget = SERIES_PER_TICK.min(SERIES_IN_FLIGHT - running.len());
        for (urgency, engine) in due_engines(engines).into_iter().take(budget) {
            if let ProbePriority::Repeat(_) = urgency {
                if Instant::now() < next_repeat {
                    break;
                }
                next_repeat = Instant::now() + REPEAT_GAP;
            }
            engine.probes.lock().is_running = true;
            running.push(probe(engines, engine));
        }
    }
}

impl Engines {
    /// Waits until each engine has been probed once, and the results apply.
    pub async fn first_probes(&self) {
        let is_first = |(urgency, _): &(ProbePriority, _)| *urgency < ProbePriority::Retry;
        let is_first_running = |engine: &Arc<ModelEngine>| {
            let record = engine.probes.lock();
            record.is_running && record.ended_at.is_none()
        };

        while due_engines(self).iter().any(is_first)
            || self
                .served()
                .bases()
                .any(|(_, base)| base.engines.iter().any(is_first_running))
        {
            sleep(TICK).await;
        }
        self.regroup();
    }
}

/// The most urgent first.
fn due_engines(engines: &Engines) -> Vec<(ProbePriority, Arc<ModelEngine>)> {
    let served = engines.served();
    let now = Instant::now();

    let mut due = Vec::new();
    for (model, base) in served.bases() {
        let has_tokenizer = engines.models.library().loaded(model).is_some();
        if !has_tokenizer && !is_left_to_engines(engines, model, base) {
            continue;
        }
        let suspect = engines.agreement.suspect_renderings(model);

        let mut revisions = HashSet::new();
        for engine in base.engines.iter().filter(|engine| engine.is_in_pool()) {
            let revision = &engine.description.revision;
            let is_first_of_revision = revisions.insert(revision);
            let record = engine.probes.lock();
            if record.is_running || revision.version.is_none() {
                continue;
            }

            let is_suspect = || {
                let id = base.renderings.id_at(&engine.address);
                id.is_some_and(|id| suspect.contains(&id))
            };
            let urgency = match record.ended_at {
                Some(ended_at) if record.had_tokenizer || !has_tokenizer => {
                    let due_at = ended_at + time_to_next(&record, is_suspect);
                    if due_at <= now && (1..=URGENT_RETRIES).contains(&record.failures) {
                        ProbePriority::Retry
                    } else {
                        ProbePriority::Repeat(due_at)
                    }
                }
                _ if is_first_of_revision => ProbePriority::FirstOfRevision,
                _ => ProbePriority::Joined(Reverse(engine.joined_at)),
            };
            if urgency <= ProbePriority::Repeat(now) {
                due.push((urgency, Arc::clone(engine)));
            }
        }
    }

    due.sort_by_key(|(urgency, _)| *urgency);
    due
}

fn time_to_next(record: &ProbeRecord, is_suspect: impl FnOnce() -> bool) -> Duration {
    match record.failures.checked_sub(1) {
        Some(retries) => (FIRST_RETRY * 2_u32.saturating_pow(retries)).min(RECHECK_INTERVAL),
        None if is_suspect() => INTERVAL_WHILE_SUSPECT,
        None => RECHECK_INTERVAL,
    }
}

/// Whether engines are asked for the tokens of a model whose tokenizer is not loaded. Probes then find
/// the engines that can answer for each other.
fn is_left_to_engines(engines: &Engines, model: &str, base: &BaseModel) -> bool {
    if !engines.settings.asks_about_prompts() || engines.models.library().is_loading(model) {
        return false;
    }
    if engines.models.catalog().find(model).is_some() || engines.agreement.has_answers(model) {
        return true;
    }

    let view = IndexReadView::of(&engines.replicas);
    let directories = view.directories();
    base.names.iter().any(|name| directories.know_model(name))
}

/// Sends all probes to one engine. Returns whether it has another template than was assumed.
async fn probe(engines: &Arc<Engines>, engine: Arc<ModelEngine>) -> bool {
    let model = &engine.model;
    let rules = engines.rules_at(model, &engine.address);
    let mut series = TokenizeProbeRunner::new(engines, &engine, rules);
    let began = Instant::now();
    let answered = series.run().await;

    let assumed = engines.rendering_at(model, &engine.address).template;
    let template = answered.as_ref().map_or(assumed, |result| result.template);
    if let Ok(result) = &answered
        && let Some(difference) = &result.difference
        && template != assumed
    {
        tracing::warn!(model, %difference, "the engine tokenizes a request differently from KVAtlas");
    }

    let is_repeat = engine.probes.lock().is_answered();
    if is_repeat && template != assumed {
        probe_again(engines, model, assumed);
    }

    let mut record = engine.probes.lock();
    record.is_running = false;
    record.ended_at = Some(Instant::now());
    record.had_tokenizer = series.has_tokenizer();
    let readiness = match answered {
        Ok(result) => {
            record.failures = 0;
            record.result = Some(result);
            engine.client.resume(engine.version, series.render)
        }
        Err(error) => {
            tracing::debug!(
                engine = engine.address,
                error = with_causes(&error),
                "probes have no response"
            );
            record.failures = record.failures.saturating_add(1);
            if error.is_missing_route() {
                record.failures = record.failures.max(URGENT_RETRIES + 1);
            }
            engine.client.pause(&error);
            Err(error)
        }
    };
    drop(record);

    let needs_engines = series.has_untokenized || template.differs();
    if needs_engines && engines.settings.asks_about_prompts() {
        let answer =
            readiness.map_err(|error| TokenizeFailure::of_engine(&engine.client, &error, began));
        let id = RenderingId { rules, template };
        engines
            .agreement
            .answers(model, id)
            .note_probes(model, answer);
    }
    template != assumed
}

/// A template that prints the date changes its answers at all its engines at once.
fn probe_again(engines: &Engines, model: &str, template: ChatTemplateFingerprint) {
    let served = engines.served();
    let Some((_, base, _)) = served.find(model) else {
        return;
    };

    for engine in &base.engines {
        if engine.template() == Some(template) {
            engine.probes.lock().ended_at = None;
        }
    }
}
