//! The scorer's in-memory prefix index, which says how much of a prompt each engine has cached.
//!
//! The index knows an engine's cache only by a number, its *holder*. A *medium* is a cache tier,
//! such as GPU or CPU memory.
//!
//! Sync, no I/O, no protobuf. A [`PrefixIndex`] is fed with the state's deltas. Given a prompt's
//! block keys, it returns the length of the prefix that each holder has, and on which media.
//!
//! ```text
//!  key ──hash──▶ table            pages: blocks in prefix order    intern: holder sets
//!               tag │ slot ─────▶ key │ set id ──────────────────▶ lanes: medium │ 48 holders
//! ```
//! `lookup` walks along a prompt's keys, and tracks the holders that have matched so
//! far. `writer` applies deltas and states the rules that make lock-free reads correct.
//!
//! - The index is exact: a holder that lost block 7 and kept block 8 matches 7 blocks.
//! - Readers never wait for the one writer, except after 16 restarts of one lookup. A lookup among
//!   candidates also waits while a holder begins or ends.
//! - A lookup costs the blocks compared, the changes of holders among them and the holders in the
//!   answer. It allocates nothing.
//! - The end of a holder costs the same however much it held. Its blocks are cleared later, with
//!   the next changes and heartbeats.
//! - A block takes 25 to 36 bytes, and a further holder none if that set of holders exists. A new
//!   set takes 8 bytes, and 8 for each medium and 48 neighbouring holders.
//! - An index has at most 98,256 holders, 2³² − 1 blocks and 16 GiB of holder sets. Each rank of an
//!   endpoint takes up to three holders: events, speculative and estimated routes.

#[cfg(test)]
mod audit;
mod index;
mod intern;
mod lanes;
mod lookup;
#[cfg(test)]
mod model_tests;
mod page;
mod shared;
mod sharing;
mod sync;
mod table;
mod writer;

pub use index::{HolderFilter, IndexLimits, IndexStats, PrefixIndex};
pub use lookup::{Match, Matches, Scratch, TiedHolders};
pub use sharing::{BlockSharingReport, SharedBlocks};
