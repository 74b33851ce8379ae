//! The savings report: how many prompt tokens came from caches, why the others had to be computed,
//! and what would raise the hit rate.
//!
//! ```text
//!  decisions of all pickers ─▶ sent_prompts, causes ───▶ tally ─┐
//!  the engines' counters ────▶ counted ────────────────▶ tally ─┤
//!  a store's deltas ─────────▶ stored_blocks, evicted ─▶ tally ─┴─▶ Savings, metrics
//! ```
//! Every scorer gets all decisions, counters and deltas, so each has the sums of the whole fleet.

mod causes;
mod counted;
mod decode_engines;
mod evicted;
mod hits;
mod metrics;
mod more_cache;
mod reasons;
mod repairs;
mod replay;
mod requesters;
mod sent_prompts;
mod shares;
mod stored_blocks;
mod tally;
mod without_events;

pub use counted::EngineReportedHitTotals;
pub use hits::{CacheHitsOfBasis, HitCountBasis};
pub use metrics::register_savings;
pub use more_cache::LargerCacheEstimate;
pub use reasons::{causes_in_words, span};
pub(crate) use sent_prompts::SentPrefixHistory;
pub use stored_blocks::ComputedBlockCounter;
pub use tally::SavingsTally;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use more_cache::MoreCacheVerdict;
use reasons::{CacheMissCategory, CacheMissReason};
use requesters::RequesterKind;
use shares::{REQUESTS_MIN, is_routed_here, share};
use tally::{SavingsCounterKind, SavingsSums};

/// The keys, tenants or conversations that a cause lists.
const LISTED_MAX: usize = 5;

const TOO_FEW_REQUESTS: &str = "These are too few requests to draw conclusions from.";
const HITS_ARE_ESTIMATED: &str = "The estimate from where prompts were sent assumes that an engine \
    keeps every prompt, so the true hit rate may be far lower. No engine's metrics have counted \
    these requests. vLLM and SGLang also report hits in their responses, with \
    --enable-prompt-tokens-details and --enable-cache-report. Ollama reports none, and keeps only \
    OLLAMA_NUM_PARALLEL prompts.";

const EVENTS_SEE_LESS: &str = "That is less than the requests show, because events compare only \
    confirmed blocks of one size and rendering.";

const EVENTS_OF_HYBRIDS: &str = "For a hybrid model, the figures from KV events are estimates. They \
    omit the blocks that an engine held and computed again, for lack of a Mamba state or a sliding \
    window. Another engine or a larger cache may also have lacked that state or window.";

const FOR_FEW_EVICTIONS: &str = "More cache may keep these. Measure for longer before you add any.";
const FOR_LITTLE_GAIN: &str = "These are too few to be worth more cache.";
const FOR_FEW_NOT_REUSED: &str = "These are within the error of an estimate, and need no remedy.";
const FOR_OUT_OF_REACH: &str = "Only a far larger cache would keep these, such as a tier on disk.";
const FOR_THRASHING: &str = "Prefixes are evicted between the turns of their conversations. Give \
    the engines more cache or add engines. If --admit-by-cache is off, turn it on, so that new \
    conversations wait for room.";
const FOR_OTHER_ROUTER: &str = "Route by prefix, with kvatlas gateway, kvatlas epp or Score. If \
    your scheduler asks Score already, give the match more weight against the engines' load.";

/// A prefix that is needed again within this time belongs to a live conversation.
const PAUSE_SECONDS_MAX: u64 = 120;

/// The answer of `GET /v1/savings`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Savings {
    /// The time that the sums cover.
    pub seconds: u64,
    pub fleet: ModelSavings,
    pub models: Vec<ModelSavings>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ModelSavings {
    pub model: Option<String>,
    /// Requests that KVAtlas routed and an engine of this cluster answered.
    pub requests: u64,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    /// The part of `prompt_tokens` whose cached tokens no response reported.
    #[serde(default)]
    pub unreported_tokens: u64,
    /// The tokens of the cause `unexplained`.
    #[serde(default)]
    pub unexplained_tokens: u64,
    /// Without routed requests, that of `engine_metrics`.
    pub hit_rate: Option<f64>,
    /// The parts of `prompt_tokens` and `cached_tokens`, by how the cached tokens are known.
    #[serde(default)]
    pub hits: Vec<CacheHitsOfBasis>,
    /// Sentences that say why the figures of requests may mislead.
    #[serde(default)]
    pub caveats: Vec<String>,
    /// The largest first.
    pub causes: Vec<CacheMissCauseReport>,
    /// Empty without events.
    pub more_cache: Vec<LargerCacheEstimate>,
    /// Set where the figures of `more_cache` say nothing, or rest on too few samples.
    pub more_cache_note: Option<String>,
    pub events: Option<EventDerivedTokenTotals>,
    /// What KV events would add, where engines publish none.
    pub events_note: Option<String>,
    pub engine_metrics: Option<EngineReportedHitTotals>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CacheMissCauseReport {
    pub cause: String,
    pub label: String,
    pub tokens: u64,
    /// The share of the prompt tokens that were computed.
    pub share: f64,
    /// The largest first. The detail, the remedy and the example are those of the first.
    #[serde(default)]
    pub reasons: Vec<MissReasonShare>,
    pub detail: Option<String>,
    pub remedy: String,
    /// The id of a recent request of which this was the largest cause.
    pub example: Option<String>,
    /// Those with the most of these tokens, the largest first.
    #[serde(default)]
    pub keys: Vec<RequesterShare>,
    #[serde(default)]
    pub tenants: Vec<RequesterShare>,
    #[serde(default)]
    pub conversations: Vec<RequesterShare>,
}

/// The part of a cause that has one reason.
#[derive(Debug, Serialize, Deserialize)]
pub struct MissReasonShare {
    pub reason: String,
    pub tokens: u64,
    pub remedy: String,
}

/// The part of a cause that belongs to one key, tenant or conversation.
#[derive(Debug, Serialize, Deserialize)]
pub struct RequesterShare {
    pub name: String,
    /// A lower bound where there are many names.
    pub tokens: u64,
    /// The share of the cause's tokens.
    pub share: f64,
}

/// What events alone tell, whoever routes.
#[derive(Debug, Serialize, Deserialize)]
pub struct EventDerivedTokenTotals {
    /// In whole blocks, replies included.
    pub computed_tokens: u64,
    pub held_elsewhere_tokens: u64,
    pub share: f64,
    /// The computed tokens that eight times the cache would have kept.
    pub evicted_tokens: u64,
    /// The mean time from their eviction until they were computed again.
    pub evicted_seconds_before: Option<u64>,
    pub remedy: Option<String>,
    /// Why these figures, and those for larger caches, may mislead.
    pub caveat: Option<String>,
}

/// What a report reads of the pickers' decisions.
#[derive(Debug, Clone, Copy)]
pub struct RoutedRequestTallyView<'a> {
    pub(crate) tally: &'a SavingsTally,
    /// How far back prompts are known.
    pub(crate) remembered: Duration,
}

impl Savings {
    /// The sums of the last `period`. Requests may name an alias or an adapter, whereas events name
    /// the base model, so `base_model` resolves each name that it knows.
    pub fn of<'a>(
        requests: RoutedRequestTallyView<'_>,
        stores: impl Iterator<Item = &'a ComputedBlockCounter>,
        period: Duration,
        base_model: impl Fn(&str) -> Option<String>,
        models_with_events: &BTreeSet<String>,
    ) -> Self {
        let now = Instant::now();
        let RoutedRequestTallyView {
            tally: requests,
            remembered,
        } = requests;
        let mut named_sums = Vec::new();
        for store in stores {
            named_sums.extend(store.tally.last(period, now));
        }
        named_sums.extend(requests.last(period, now));

        let mut fleet = SavingsSums::default();
        let mut models = BTreeMap::<_, SavingsSums>::new();
        for (name, sums) in named_sums {
            let base = base_model(&name).unwrap_or(name);
            models.entry(base).or_default().merge(&sums);
            fleet.merge(&sums);
        }

        let of_model = |(name, sums): (String, SavingsSums)| {
            let has_events = models_with_events.contains(&name);
            ModelSavings::new(Some(name), &sums, remembered, has_events)
        };
        Self {
            seconds: requests.age(now).min(period).as_secs(),
            fleet: ModelSavings::new(None, &fleet, remembered, !models_with_events.is_empty()),
            models: models.into_iter().map(of_model).collect(),
        }
    }
}

impl ModelSavings {
    fn new(
        model: Option<String>,
        raw: &SavingsSums,
        remembered: Duration,
        has_events: bool,
    ) -> Self {
        let sums = &raw.corrected();
        let engine_metrics = EngineReportedHitTotals::of(sums);
        let counted_hit_rate = engine_metrics.as_ref().map(|metrics| metrics.hit_rate);

        let has_events = has_events || sums[SavingsCounterKind::Stored] > 0;
        let more_cache_note = if has_events {
            MoreCacheVerdict::of(sums).note().map(str::to_owned)
        } else {
            Some(without_events::more_cache_note(sums))
        };

        Self {
            model,
            requests: sums[SavingsCounterKind::Requests],
            prompt_tokens: sums[SavingsCounterKind::Prompt],
            cached_tokens: sums[SavingsCounterKind::Cached],
            unreported_tokens: sums[SavingsCounterKind::Prompt]
                - sums[SavingsCounterKind::ReportedPrompt],
            unexplained_tokens: sums.of_cause(CacheMissCategory::Unexplained),
            hit_rate: share(
                sums[SavingsCounterKind::Cached],
                sums[SavingsCounterKind::Prompt],
            )
            .or(counted_hit_rate),
            hits: CacheHitsOfBasis::all(sums),
            caveats: caveats(sums),
            causes: CacheMissCauseReport::all(sums, raw, remembered),
            more_cache: LargerCacheEstimate::all(sums),
            more_cache_note,
            events: EventDerivedTokenTotals::of(sums),
            events_note: without_events::events_note(sums, has_events).map(str::to_owned),
            engine_metrics,
        }
    }
}

impl CacheMissCauseReport {
    /// The causes that have tokens, the largest first. `raw` has the sums before their correction.
    fn all(sums: &SavingsSums, raw: &SavingsSums, remembered: Duration) -> Vec<Self> {
        let mut causes: Vec<_> = CacheMissCategory::ALL
            .into_iter()
            .filter_map(|kind| Self::of(kind, sums, raw, remembered))
            .collect();
        causes.sort_by_key(|cause| Reverse(cause.tokens));
        causes
    }

    fn of(
        kind: CacheMissCategory,
        sums: &SavingsSums,
        raw: &SavingsSums,
        remembered: Duration,
    ) -> Option<Self> {
        let mut reasons: Vec<_> = kind.reasons().filter(|reason| sums[*reason] > 0).collect();
        reasons.sort_by_key(|reason| Reverse(sums[*reason]));
        let largest = *reasons.first()?;

        let tokens = sums.of_cause(kind);
        let example = &sums.examples[largest as usize];

        // The counters do not say whose tokens they count.
        let requesters = |attribute| match largest {
            CacheMissReason::NotReused | CacheMissReason::AmongOthers => Vec::new(),
            _ => RequesterShare::largest(raw, kind, attribute),
        };
        let with_tokens = |reason: CacheMissReason| MissReasonShare {
            reason: reason.text().name.to_owned(),
            tokens: sums[reason],
            remedy: remedy(reason, sums),
        };

        Some(Self {
            cause: kind.name().to_owned(),
            label: kind.label().to_owned(),
            tokens,
            share: share(tokens, sums.computed())?,
            reasons: reasons.into_iter().map(with_tokens).collect(),
            detail: detail(largest, sums, remembered),
            remedy: remedy(largest, sums),
            example: (!example.is_empty()).then(|| example.clone()),
            keys: requesters(RequesterKind::Key),
            tenants: requesters(RequesterKind::Tenant),
            conversations: requesters(RequesterKind::Conversation),
        })
    }
}

impl RequesterShare {
    fn largest(
        sums: &SavingsSums,
        cause: CacheMissCategory,
        attribute: RequesterKind,
    ) -> Vec<Self> {
        let largest = sums.requesters.largest(cause, attribute, LISTED_MAX);

        let with_share = |(name, tokens): (&str, u64)| Self {
            name: name.to_owned(),
            tokens,
            share: share(tokens, sums.of_cause(cause)).unwrap_or(0.0),
        };
        largest.into_iter().map(with_share).collect()
    }
}

impl EventDerivedTokenTotals {
    /// `None` without events.
    fn of(sums: &SavingsSums) -> Option<Self> {
        let elsewhere = sums[SavingsCounterKind::StoredElsewhere];
        let evicted = sums[SavingsCounterKind::Within8];
        let has_other_router = sums.compared() == 0 || !is_routed_here(sums);
        let remedy = if elsewhere > 0 && has_other_router {
            Some(FOR_OTHER_ROUTER)
        } else {
            (elsewhere < sums.of_cause(CacheMissCategory::HeldElsewhere) / 2)
                .then_some(EVENTS_SEE_LESS)
        };

        // SGLang announces no states or windows, so only the misses of requests show its hybrid models.
        let has_hybrids =
            sums[SavingsCounterKind::StoredByHybrids] > 0 || sums[CacheMissReason::HybridState] > 0;

        Some(Self {
            computed_tokens: sums[SavingsCounterKind::Stored],
            held_elsewhere_tokens: elsewhere,
            share: share(elsewhere, sums[SavingsCounterKind::Stored])?,
            evicted_tokens: evicted,
            evicted_seconds_before: sums[SavingsCounterKind::EvictedTokenSeconds]
                .checked_div(evicted),
            remedy: remedy.map(str::to_owned),
            caveat: has_hybrids.then(|| EVENTS_OF_HYBRIDS.to_owned()),
        })
    }
}

fn caveats(sums: &SavingsSums) -> Vec<String> {
    let mut caveats = Vec::new();
    if hits::rest_on_estimates(sums) {
        caveats.push(HITS_ARE_ESTIMATED.to_owned());
    }
    if (1..REQUESTS_MIN).contains(&sums[SavingsCounterKind::Requests]) {
        caveats.push(TOO_FEW_REQUESTS.to_owned());
    }
    caveats
}

/// What else is known of the cause whose largest reason this is.
fn detail(reason: CacheMissReason, sums: &SavingsSums, remembered: Duration) -> Option<String> {
    let text = reason.text();
    Some(match reason {
        CacheMissReason::New => format!("not seen in the last {}", span(remembered)),
        CacheMissReason::Removed => {
            let mean = span(Duration::from_secs(mean_unused_seconds(sums)?));
            format!("last used {mean} before, on average")
        }
        CacheMissReason::Tools | CacheMissReason::SystemText | CacheMissReason::Messages => {
            format!("most {}", text.detail?)
        }
        _ if sums[reason] == sums.of_cause(text.cause) => text.detail?.to_owned(),
        _ => format!("{} of them {}", sums[reason], text.detail?),
    })
}

fn remedy(reason: CacheMissReason, sums: &SavingsSums) -> String {
    let remedy = reason.text().remedy;
    match reason {
        CacheMissReason::NotReused | CacheMissReason::AmongOthers
            if without_events::is_little_not_reused(sums) =>
        {
            FOR_FEW_NOT_REUSED.to_owned()
        }
        CacheMissReason::Removed => remedy_for_evictions(sums).to_owned(),
        CacheMissReason::PartialBlock => format!("{} {remedy}", block_size_in_words(sums)),
        _ => remedy.to_owned(),
    }
}

/// The sums of a fleet may be of several block sizes.
fn block_size_in_words(sums: &SavingsSums) -> String {
    let blocks = sums[SavingsCounterKind::PartialBlocks].max(1);
    let sizes = sums[SavingsCounterKind::PartialBlockSizes];
    format!("The mean block size is {} tokens.", sizes / blocks)
}

/// The advice follows what the report says of larger caches.
fn remedy_for_evictions(sums: &SavingsSums) -> &'static str {
    match (MoreCacheVerdict::of(sums), mean_unused_seconds(sums)) {
        (MoreCacheVerdict::TooFewSamples, _) => FOR_FEW_EVICTIONS,
        (MoreCacheVerdict::LittleGain, _) => FOR_LITTLE_GAIN,
        (MoreCacheVerdict::OutOfReach, _) => FOR_OUT_OF_REACH,
        (_, Some(1..=PAUSE_SECONDS_MAX)) => FOR_THRASHING,
        _ => CacheMissReason::Removed.text().remedy,
    }
}

fn mean_unused_seconds(sums: &SavingsSums) -> Option<u64> {
    sums[SavingsCounterKind::UnusedTokenSeconds].checked_div(sums[SavingsCounterKind::UnusedTokens])
}

#[cfg(test)]
mod tests;
