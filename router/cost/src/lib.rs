//! From scores and load to a ranked list of endpoints. Sync and pure: the same
//! arguments give the same answer, on every picker.
//!
//! ```text
//!  candidates ──▶ saturation ──▶ shed?     priority < 0 and every endpoint is saturated
//!      └───────▶ cost ────────▶ ranked     least seconds first; near-ties are spread
//! ```
//! `docs/picking.md` explains the rules to operators.

mod adapters;
mod candidate;
mod cost;
mod policy;
mod select;
mod sent;
mod shortlist;
mod speed;

pub use adapters::{AdapterId, AdapterState, Adapters};
pub use candidate::{Ask, Candidate, InFlight, Load, share_of_others};
pub use cost::Cost;
pub use policy::Policy;
pub use select::{Pick, PickError, Reason, pick};
pub use sent::{SentId, SentRequest, SentRequests};
pub use shortlist::{BEST_HOLDERS, COMPARED_WHOLE_MAX, draw};
pub use speed::{DecodeSpeed, PrefillSpeed};
