//! The scorer's in-memory prefix index: which holder holds how much of a prompt.
//!
//! Sync, no I/O, no protobuf. A [`PrefixIndex`] is fed with the state's deltas. Given a prompt's
//! block keys, it returns the length of the prefix that each holder has, and on which media.
//!
//! ```text
//!  key ──hash──▶ table            pages: blocks in prefix order    intern: holder sets
//!               tag │ slot ─────▶ key │ set id ──────────────────▶ lanes: medium │ 48 holders
//! ```
//! `lookup` walks along a prompt's keys, and `survivors` tracks the holders that have matched so
//! far. `writer` applies deltas and states the rules that make lock-free reads correct. Costs,
//! memory and limits are in `docs/ARCHITECTURE.md`, section "The index".

mod arena;
#[cfg(test)]
mod audit;
mod index;
mod intern;
mod lanes;
mod lookup;
mod matching;
#[cfg(test)]
mod model_tests;
mod page;
mod roster;
mod shared;
mod sharing;
mod survivors;
mod table;
mod writer;

pub use index::{HolderFilter, IndexLimits, IndexStats, PrefixIndex};
pub use matching::{Match, Matches, Scratch};
pub use sharing::{SharedBlocks, Sharing};
