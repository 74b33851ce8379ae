//! What caches save, why tokens were computed all the same, and what would help.
//!
//! ```text
//!  decisions of all pickers ─▶ causes ─────────────────▶ tally ─┐
//!  a store's deltas ─────────▶ stored_blocks, evicted ─▶ tally ─┴─▶ Savings, metrics
//! ```
//! Every scorer gets all decisions and all deltas, so each has the sums of the whole fleet.

mod causes;
mod decode_engines;
mod evicted;
mod replay;
mod requesters;
mod stored_blocks;
mod tally;

pub(crate) use causes::PromptHistory;
pub use stored_blocks::StoredBlocks;
pub use tally::{SavingsCollector, Tally};

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proto_api::v1::Causes;
use serde::{Deserialize, Serialize};

use crate::Decisions;
use requesters::Attribute;
use tally::{Sum, Sums};

/// The keys, tenants or conversations that a cause lists.
const LISTED_MAX: usize = 5;

/// The multiples of today's caches that are predicted.
const TIMES: [(u32, Sum); 3] = [(2, Sum::Within2), (4, Sum::Within4), (8, Sum::Within8)];

/// Each cause's name, its label and its sum.
const CAUSES: [(&str, &str, Sum); 4] = [
    ("new", "new", Sum::New),
    (
        "held_elsewhere",
        "held by another engine",
        Sum::HeldElsewhere,
    ),
    ("evicted", "evicted", Sum::Evicted),
    ("changed", "changed by the client", Sum::Changed),
];

const FOR_NEW: &str = "No cache can have these. To have fewer, begin prompts with what they share.";
const FOR_HELD_ELSEWHERE: &str = "The engine with the prefix was too busy. Let engines fetch \
    prefixes from each other (--fetch), or add engines.";
const FOR_EVICTED: &str = "Give the engines more cache, such as a tier in CPU memory, or add \
    engines. Prefixes are also lost with an engine that restarts or is drained.";
const FOR_THRASHING: &str = "Prefixes are evicted between the turns of their conversations. Give \
    the engines more cache or add engines, or let new conversations wait for room \
    (--admit-by-cache).";
const FOR_OTHER_ROUTER: &str = "Route by prefix: send requests through kvatlas gateway, or let \
    your gateway ask kvatlas epp.";

/// A prefix that is needed again within this time belongs to a live conversation.
const PAUSE_SECONDS_MAX: u64 = 120;

/// Each part of a prompt that a client may change: its sum, its name and the remedy.
const CHANGES: [(Sum, &str, &str); 3] = [
    (
        Sum::ChangedInTools,
        "the tools",
        "Send the same tools, in the same order, with every request.",
    ),
    (
        Sum::ChangedInSystem,
        "the system text",
        "Move what varies, such as a date or an id, from the system text to the last message.",
    ),
    (
        Sum::ChangedInMessages,
        "messages or plain prompts",
        "Only append to a conversation, and put what varies after what stays. All text after an \
         edit is computed again.",
    ),
];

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
    /// The part of `prompt_tokens` whose cached tokens are predicted, because no engine reported them.
    #[serde(default)]
    pub unreported_tokens: u64,
    /// Computed tokens without a cause, because their prompts were not compared with earlier ones.
    #[serde(default)]
    pub unexplained_tokens: u64,
    pub hit_rate: Option<f64>,
    /// The largest first.
    pub causes: Vec<Cause>,
    /// Empty without events.
    pub more_cache: Vec<MoreCache>,
    pub events: Option<EventSums>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Cause {
    pub cause: String,
    pub label: String,
    pub tokens: u64,
    /// The share of the prompt tokens that were computed.
    pub share: f64,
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

/// The part of a cause that belongs to one key, tenant or conversation.
#[derive(Debug, Serialize, Deserialize)]
pub struct RequesterShare {
    pub name: String,
    /// A lower bound where there are many names.
    pub tokens: u64,
    /// The share of the cause's tokens.
    pub share: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct MoreCache {
    pub times: u32,
    pub saved_tokens: u64,
    /// `None` if another router sends the requests.
    pub hit_rate: Option<f64>,
}

/// What events alone tell, whoever routes.
#[derive(Debug, Serialize, Deserialize)]
pub struct EventSums {
    /// In whole blocks, replies included.
    pub computed_tokens: u64,
    pub held_elsewhere_tokens: u64,
    pub share: f64,
    /// The computed tokens that eight times the cache would have kept.
    pub evicted_tokens: u64,
    /// The mean time from their eviction until they were computed again.
    pub evicted_seconds_before: Option<u64>,
    pub remedy: Option<String>,
}

impl Savings {
    /// The sums of the last `period`. Requests may name an alias or an adapter, whereas events name
    /// the base model, so `base_model` resolves each name that it knows.
    pub fn of<'a>(
        decisions: &Decisions,
        stores: impl Iterator<Item = &'a StoredBlocks>,
        period: Duration,
        base_model: impl Fn(&str) -> Option<String>,
    ) -> Self {
        let now = Instant::now();
        let requests = &decisions.tally;
        let mut named_sums = Vec::new();
        for store in stores {
            named_sums.extend(store.tally.last(period, now));
        }
        named_sums.extend(requests.last(period, now));

        let mut fleet = Sums::default();
        let mut models = BTreeMap::<_, Sums>::new();
        for (name, sums) in named_sums {
            let base = base_model(&name).unwrap_or(name);
            models.entry(base).or_default().merge(&sums);
            fleet.merge(&sums);
        }

        let remembered = decisions.remembered(now);
        let of_model = |(name, sums)| ModelSavings::new(Some(name), &sums, remembered);
        Self {
            seconds: requests.age(now).min(period).as_secs(),
            fleet: ModelSavings::new(None, &fleet, remembered),
            models: models.into_iter().map(of_model).collect(),
        }
    }
}

impl ModelSavings {
    fn new(model: Option<String>, sums: &Sums, remembered: Duration) -> Self {
        Self {
            model,
            requests: sums[Sum::Requests],
            prompt_tokens: sums[Sum::Prompt],
            cached_tokens: sums[Sum::Cached],
            unreported_tokens: sums[Sum::Unreported],
            unexplained_tokens: sums[Sum::Prompt] - sums[Sum::Cached] - sums.explained(),
            hit_rate: share(sums[Sum::Cached], sums[Sum::Prompt]),
            causes: Cause::all(sums, remembered),
            more_cache: MoreCache::all(sums),
            events: EventSums::of(sums),
        }
    }
}

impl Cause {
    /// The causes that have tokens, the largest first.
    fn all(sums: &Sums, remembered: Duration) -> Vec<Self> {
        let computed = sums[Sum::Prompt] - sums[Sum::Cached];
        let mut causes = Vec::new();
        for (index, (name, label, sum)) in CAUSES.into_iter().enumerate() {
            if sums[sum] == 0 {
                continue;
            }

            let example = match sum {
                Sum::Changed => &sums.examples[most_changed(sums).0 as usize],
                _ => &sums.examples[sum as usize],
            };
            let (detail, remedy) = advice(sum, sums, remembered);
            let largest = |attribute| RequesterShare::largest(sums, index, attribute);
            causes.push(Self {
                cause: name.to_owned(),
                label: label.to_owned(),
                tokens: sums[sum],
                share: share(sums[sum], computed).unwrap_or(0.0),
                detail,
                remedy: remedy.to_owned(),
                example: (!example.is_empty()).then(|| example.clone()),
                keys: largest(Attribute::Key),
                tenants: largest(Attribute::Tenant),
                conversations: largest(Attribute::Conversation),
            });
        }

        causes.sort_by_key(|cause| Reverse(cause.tokens));
        causes
    }
}

impl RequesterShare {
    /// `cause` is an index of [`CAUSES`].
    fn largest(sums: &Sums, cause: usize, attribute: Attribute) -> Vec<Self> {
        let (_, _, sum) = CAUSES[cause];
        let largest = sums.requesters.largest(cause, attribute, LISTED_MAX);

        let with_share = |(name, tokens): (&str, u64)| Self {
            name: name.to_owned(),
            tokens,
            share: share(tokens, sums[sum]).unwrap_or(0.0),
        };
        largest.into_iter().map(with_share).collect()
    }
}

impl MoreCache {
    fn all(sums: &Sums) -> Vec<Self> {
        if sums[Sum::Stored] == 0 {
            return Vec::new();
        }

        let prompt = sums[Sum::Prompt];
        let predict = |(times, sum): (u32, Sum)| {
            let hit_rate = if is_routed_here(sums) {
                share((sums[Sum::Cached] + sums[sum]).min(prompt), prompt)
            } else {
                None
            };
            Self {
                times,
                saved_tokens: sums[sum],
                hit_rate,
            }
        };
        TIMES.map(predict).into()
    }
}

impl EventSums {
    /// `None` without events.
    fn of(sums: &Sums) -> Option<Self> {
        let elsewhere = sums[Sum::StoredElsewhere];
        let evicted = sums[Sum::Within8];
        let has_other_router = sums.explained() == 0 || !is_routed_here(sums);

        Some(Self {
            computed_tokens: sums[Sum::Stored],
            held_elsewhere_tokens: elsewhere,
            share: share(elsewhere, sums[Sum::Stored])?,
            evicted_tokens: evicted,
            evicted_seconds_before: sums[Sum::EvictedTokenSeconds].checked_div(evicted),
            remedy: (elsewhere > 0 && has_other_router).then(|| FOR_OTHER_ROUTER.to_owned()),
        })
    }
}

/// Whether the reported requests can account for the avoidable tokens that events show. The sample
/// may err a little, so only twice as many tokens prove another router.
fn is_routed_here(sums: &Sums) -> bool {
    let avoidable = sums[Sum::Within8] + sums[Sum::StoredElsewhere];
    avoidable / 2 <= sums.explained()
}

fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

/// What else is known of a cause, and its remedy.
fn advice(cause: Sum, sums: &Sums, remembered: Duration) -> (Option<String>, &'static str) {
    match cause {
        Sum::New => (
            Some(format!("compared with the last {}", span(remembered))),
            FOR_NEW,
        ),
        Sum::HeldElsewhere => (None, FOR_HELD_ELSEWHERE),
        Sum::Evicted => {
            let mean_seconds = sums[Sum::UnusedTokenSeconds].checked_div(sums[Sum::UnusedTokens]);
            let detail = mean_seconds.map(|seconds| {
                let mean = span(Duration::from_secs(seconds));
                format!("last used {mean} before, on average")
            });
            match mean_seconds {
                Some(1..=PAUSE_SECONDS_MAX) => (detail, FOR_THRASHING),
                _ => (detail, FOR_EVICTED),
            }
        }
        _ => {
            let (_, part, remedy) = most_changed(sums);
            (Some(format!("most in {part}")), remedy)
        }
    }
}

fn most_changed(sums: &Sums) -> (Sum, &'static str, &'static str) {
    let most = CHANGES.into_iter().max_by_key(|(sum, ..)| sums[*sum]);
    most.unwrap_or(CHANGES[0])
}

/// The causes of one request as lines of text, the largest first.
pub fn causes_in_words(causes: &Causes) -> Vec<String> {
    let mut lines = Vec::new();
    for ((_, label, sum), tokens) in CAUSES.into_iter().zip(causes::tokens(causes)) {
        if tokens == 0 {
            continue;
        }
        let detail = match (sum, causes.unused_ms, &causes.changed_at) {
            (Sum::Evicted, Some(ms), _) => {
                let unused = span(Duration::from_millis(ms.into()));
                format!(", last used {unused} before")
            }
            (Sum::Changed, _, Some(part)) => format!(", at {part}"),
            _ => String::new(),
        };
        lines.push((tokens, format!("{tokens} tokens computed: {label}{detail}")));
    }

    lines.sort_by_key(|(tokens, _)| Reverse(*tokens));
    lines.into_iter().map(|(_, line)| line).collect()
}

/// A time in the unit that suits it.
pub fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..=119 => format!("{seconds} s"),
        seconds @ 120..=7199 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests;
