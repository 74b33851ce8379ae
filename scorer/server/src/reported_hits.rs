//! Detects wrong tokenization by comparing the cache hits that engines report with the hits that
//! the index predicted.
//!
//! A hit beyond the prediction is a race if events then confirm the next block, even if a full cache
//! has evicted the block again. A hit below the prediction may be an eviction, unless the engine was
//! idle and has kept the prefix. A difference counts only once the index has the engine's events from
//! the time of the request.
//!
//! These are no differences: a shorter hit at an engine with several ranks or with only an upper bound,
//! a hit that is a single block short, and any hit at an engine whose index was incomplete already.
//! Neither is a longer hit without a new block, at an engine whose events were missed. Only a new block
//! could link its prompt. Nor is an adapter's shorter hit, because events do not show that an adapter was
//! replaced under its name.
//!
//! The hit of a prompt of token IDs is not compared.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_api::v1::{Decision, Prediction};
use proto_model::BlockKey;
use scorer_replica::Replicas;

use crate::engines::{APIS, HitDifference, RenderingId};
use crate::missed_hits::{time_since_arrival, was_removed_within};
use crate::resolve::{ResolvedModelNames, ScoringContext};
use crate::upper_bound::UpperBoundScoreCheck;
use crate::view::IndexReadView;

/// How long events may take after a request has ended.
const EVENTS_WAIT: Duration = Duration::from_secs(1);

/// How often a hit waits that long for a store that lags.
const WAITS_MAX: usize = 10;

/// The most hits of one report that wait for events.
const WAITING_MAX: usize = 32;

/// An ended request with a hit, predicted or reported.
struct HitComparison {
    model: String,
    /// That of the engine that answered.
    rendering: RenderingId,
    /// An index of [`APIS`].
    api: usize,
    counts: HitDifference,
    verdict: HitVersusPrediction,
    decided_at_us: u64,
    received_at: Instant,
    /// The request's age at `received_at`.
    age: Duration,
    /// Whether all known harmless causes of a difference are ruled out.
    is_conclusive: bool,
}

#[derive(Clone, Copy)]
enum HitVersusPrediction {
    Same,
    /// With the key of the last block that any engine held.
    Shorter(Option<BlockKey>),
    /// With the key of the first block beyond the prediction.
    Longer(BlockKey),
}

/// Counts the hits that agree at once, and judges the others in the background.
pub(crate) fn check_hits(context: &Arc<ScoringContext>, decisions: &[Decision]) {
    let mut waiting = Vec::new();
    for hit in decisions
        .iter()
        .filter_map(|decision| HitComparison::of(context, decision))
    {
        if hit.agrees(&context.replicas) {
            context
                .engines
                .agreement
                .count(&hit.model, hit.rendering, hit.api, None);
        } else if hit.is_conclusive && waiting.len() < WAITING_MAX {
            waiting.push(hit);
        }
    }

    if !waiting.is_empty() {
        tokio::spawn(judge_after_events(Arc::clone(context), waiting));
    }
}

async fn judge_after_events(context: Arc<ScoringContext>, mut waiting: Vec<HitComparison>) {
    for _ in 0..WAITS_MAX {
        tokio::time::sleep(EVENTS_WAIT).await;
        if !IndexReadView::of(&context.replicas).is_live() {
            return;
        }

        waiting.retain(|hit| {
            if !hit.is_indexed(&context.replicas) {
                // An index that lags has missed evictions too, which would explain a shorter hit.
                return !matches!(hit.verdict, HitVersusPrediction::Shorter(_));
            }
            let difference = (!hit.agrees(&context.replicas)).then_some(&hit.counts);
            let agreement = &context.engines.agreement;
            agreement.count(&hit.model, hit.rendering, hit.api, difference);
            false
        });
        if waiting.is_empty() {
            return;
        }
    }
}

impl HitVersusPrediction {
    /// `None` if the request says nothing about the scorer's tokens.
    fn of(decision: &Decision, prediction: &Prediction, reported: u64) -> Option<Self> {
        let predicted = u64::from(prediction.confirmed_tokens);
        let block = u64::from(prediction.block_size.max(1));

        if reported >= predicted + block {
            Some(Self::Longer(BlockKey(prediction.next_key?)))
        } else if reported + block < predicted {
            // One block less is no fault of the tokens: draft models recompute it.
            Some(Self::Shorter(
                decision.prefix_trace().last_held_key.map(BlockKey),
            ))
        } else if predicted > 0 && reported > 0 {
            Some(Self::Same)
        } else {
            None
        }
    }
}

impl HitComparison {
    fn of(context: &ScoringContext, decision: &Decision) -> Option<Self> {
        let prediction = decision.prediction.as_ref()?;
        let result = decision.result.as_ref()?;
        let chosen = decision.endpoints.first()?;
        if result.status != Some(200) || result.served_by != chosen.address {
            return None;
        }
        let reported = result.cached_tokens?;
        let verdict = HitVersusPrediction::of(decision, prediction, reported)?;

        // A picker names no API if the hit says nothing about the tokenizer, as with token IDs.
        let api = APIS.iter().position(|api| *api == prediction.api)?;
        let view = IndexReadView::of(&context.replicas);
        let target =
            ResolvedModelNames::resolve(context, &view.directories(), &decision.model, None)
                .ok()?;
        let model = target.model_at(&context.engines, &chosen.address);
        let rendering = context.engines.rendering_at(&model, &chosen.address);

        let others = [Some(chosen.requests), chosen.running, chosen.waiting];
        let is_idle = others.into_iter().flatten().all(|count| count == 0);
        let is_undisturbed = is_idle && !prediction.several_ranks;
        // While the scorer itself lowers trust, that says nothing about the engine's events.
        let agreement = &context.engines.agreement;
        let is_suspect = agreement.is_suspect(&model, rendering, APIS[api]);
        let has_events = !decision.learning && (prediction.exact || is_suspect);

        let is_conclusive = match verdict {
            HitVersusPrediction::Same => true,
            HitVersusPrediction::Shorter(_) if target.lora.is_some() => false,
            HitVersusPrediction::Shorter(_) => {
                let bounds = UpperBoundScoreCheck::of(&context.engines, &model);
                is_undisturbed && !bounds.is_some_and(|bounds| bounds.applies_to(&chosen.address))
            }
            HitVersusPrediction::Longer(_) => {
                let new_tokens = result.prompt_tokens.unwrap_or(0).saturating_sub(reported);
                new_tokens >= prediction.block_size.into()
                    || !has_missed_events(&view, &chosen.address)
            }
        };

        Some(Self {
            model,
            rendering,
            api,
            counts: HitDifference {
                engine: result.served_by.clone(),
                predicted: prediction.confirmed_tokens.into(),
                reported,
            },
            verdict,
            decided_at_us: decision.decided_at_ms.saturating_mul(1000),
            received_at: Instant::now(),
            age: time_since_arrival(result),
            is_conclusive: has_events && is_conclusive,
        })
    }

    /// Whether the index has an event that the engine made after the decision. Events come in order.
    fn is_indexed(&self, replicas: &Replicas) -> bool {
        let view = IndexReadView::of(replicas);
        let directories = view.directories();
        directories
            .iter()
            .flat_map(|directory| directory.at_address(&self.counts.engine))
            .filter_map(|known| known.status.as_ref())
            .any(|status| status.cursor.timestamp.0 >= self.decided_at_us)
    }

    fn agrees(&self, replicas: &Replicas) -> bool {
        let age = self.age + self.received_at.elapsed();
        let was_removed = |key| was_removed_within(replicas, key, age);

        match self.verdict {
            HitVersusPrediction::Same => true,
            HitVersusPrediction::Shorter(last_held) => last_held.is_some_and(was_removed),
            // Either shows that an engine has made the same tokens as the scorer.
            HitVersusPrediction::Longer(next) => is_confirmed(replicas, next) || was_removed(next),
        }
    }
}

fn is_confirmed(replicas: &Replicas, key: BlockKey) -> bool {
    let view = IndexReadView::of(replicas);
    view.contents()
        .iter()
        .any(|content| content.has_confirmed(key))
}

fn has_missed_events(view: &IndexReadView, engine: &str) -> bool {
    view.directories()
        .iter()
        .flat_map(|directory| directory.at_address(engine))
        .any(|known| known.learning.is_some())
}
