//! From scores and load to a ranked list of endpoints. Sync and pure: the same
//! arguments give the same answer, on every picker.
//!
//! ```text
//!  candidates ──▶ saturation ──▶ shed?     priority < 0 and every endpoint is saturated
//!      └───────▶ cost ────────▶ ranked     least seconds first; near-ties are spread
//! ```
//! `docs/picking.md` explains every rule, with figures.

mod candidate;
mod cost;
mod pick;
mod policy;
mod ranking;
mod saturation;

pub use candidate::{Ask, Candidate, DecodeSpeed, InFlight, Load, share_of_others};
pub use cost::Cost;
pub use pick::{Pick, PickError, Reason, pick};
pub use policy::Policy;
