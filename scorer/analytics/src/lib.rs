//! Explains where requests were routed, and how many tokens the engines' prefix caches saved. Of
//! all this, a `Score` call reads only [`SeenBlocks`].
//!
//! | module | reads | serves |
//! |---|---|---|
//! | `decisions` | pickers' decisions | `GET /v1/decisions`, `kvatlas why` |
//! | `savings` | decisions, engines' counters, and a store's deltas through [`ObservedIndex`] | `GET /v1/savings`, `kvatlas report`, metrics |
//! | `seen_blocks` | a store's deltas | the trace in a score response, which tells evictions from other misses |
//! | [`history`] | decisions and engines' counters | `GET /v1/overview`, the dashboard |

mod counters;
mod decisions;
pub mod history;
mod observed_index;
mod savings;
mod seen_blocks;

pub use counters::{EngineCounterIncrease, PromptTokenCounts};
pub use decisions::{DecisionFilter, Decisions};
pub use observed_index::{IndexView, ObservedIndex};
pub use savings::{
    CacheHitsOfBasis, CacheMissCauseReport, ComputedBlockCounter, EngineReportedHitTotals,
    EventDerivedTokenTotals, HitCountBasis, LargerCacheEstimate, MissReasonShare, ModelSavings,
    RequesterShare, RoutedRequestTallyView, Savings, SavingsTally, causes_in_words,
    register_savings, span,
};
pub use seen_blocks::{SeenBlocks, SeenPrefixLengths};
