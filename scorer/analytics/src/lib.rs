//! Explains where requests went, and what the engines' caches saved. No query waits for this crate.
//!
//! | module | reads | serves |
//! |---|---|---|
//! | `decisions` | pickers' decisions | `GET /v1/decisions`, `kvatlas why` |
//! | `savings` | decisions, and a store's deltas through [`ObservedIndex`] | `GET /v1/savings`, `kvatlas report`, metrics |
//! | [`history`] | decisions, or engines' counters | `GET /v1/overview`, the dashboard |

mod compat;
mod decisions;
pub mod history;
mod observed_index;
mod savings;

pub use decisions::{DecisionFilter, Decisions};
pub use observed_index::{IndexView, ObservedIndex};
pub use savings::{
    Cause, EventSums, ModelSavings, MoreCache, RequesterShare, Savings, SavingsCollector,
    StoredBlocks, Tally, causes_in_words, span,
};
