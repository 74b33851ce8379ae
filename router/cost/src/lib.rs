//! The cost function: from cached prefixes and load to a ranked list of endpoints. The crate is sync
//! and pure, so the same arguments give the same answer on every picker.
//!
//! ```text
//!  candidates ──▶ saturation ──▶ shed?     priority < 0 and every endpoint is saturated
//!      └───────▶ cost ────────▶ ranked     least seconds first; near-ties are spread
//! ```
//!
//! | module | what |
//! |---|---|
//! | `cost` | The terms of the cost. **Begin there to add one.** |
//! | `select` | The entry point, [`select()`], which ranks the candidates by their costs |
//! | `request`, `candidate` | The inputs: the request, and what is known of each endpoint. `pool/load` has the load and the settings |
//! | `sent` | The record of one endpoint, from which a caller fills in a [`Candidate`] |
//! | `ledger` | The records of all endpoints, with the requests of all pickers |
//! | `shortlist` | Which endpoints of a large pool become candidates |
//! | `demand`, `admission` | What a group of engines has room for, and which requests wait for that |
//!
//! `docs/concepts/routing.md` explains the rules to operators.

mod admission;
mod candidate;
mod cost;
mod demand;
mod jitter;
mod ledger;
mod request;
mod select;
mod sent;
mod shortlist;

pub use admission::{ADMISSION_INTERVAL, CompetingAdmissions, ConversationToAdmit, WAIT_MAX};
pub use candidate::{Candidate, PrefixSharing, share_of_others};
pub use cost::Cost;
pub use demand::{EngineGroupDemand, EngineInGroup};
pub use ledger::{
    Placement, PrefillEndReason, RequestLedger, RequestState, UPDATE_INTERVAL, URGENT_UPDATE_PAUSE,
};
pub use request::SelectionRequest;
pub use select::{Selection, SelectionError, SelectionReason, WaitLimit, select, select_within};
pub use sent::{
    ConversationHash, EndpointUsage, FoundConversation, PreviousTurn, ResumedConversation,
    SentRequest, SentRequestId, SentRequests, SharedPrefix,
};
pub use shortlist::{LONGEST_PREFIXES, draw};
