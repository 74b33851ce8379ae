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
//! | `request`, `candidate`, `load`, `policy` | The inputs: the request, what is known of each endpoint, and the settings |
//! | `capacity` | How much one engine can take, and how that is learnt |
//! | `sent`, `speed`, `adapters` | The record of one endpoint, from which a caller fills in a [`Candidate`] |
//! | `ledger` | The records of all endpoints, with the requests of all pickers |
//! | `shortlist` | Which endpoints of a large pool become candidates |
//! | `demand`, `admission` | What a group of engines has room for, and which requests wait for that |
//!
//! `docs/concepts/routing.md` explains the rules to operators.

mod adapters;
mod admission;
mod candidate;
mod capacity;
mod cost;
mod demand;
mod jitter;
mod ledger;
mod load;
mod policy;
mod request;
mod select;
mod sent;
mod share;
mod shortlist;
mod speed;

pub use adapters::{AdapterAvailability, AdapterId, Adapters};
pub use admission::{ADMISSION_INTERVAL, CompetingAdmissions, ConversationToAdmit, WAIT_MAX};
pub use candidate::{Candidate, PrefixSharing, share_of_others};
pub use capacity::{CapacityLearner, Counters, QueuePrecedence};
pub use cost::Cost;
pub use demand::{EngineGroupDemand, EngineInGroup, PickerBacklog};
pub use ledger::{
    Placement, PrefillEndReason, RequestLedger, RequestState, UPDATE_INTERVAL, URGENT_UPDATE_PAUSE,
};
pub use load::{EngineCapacity, InFlightLoad, Load};
pub use policy::Policy;
pub use request::SelectionRequest;
pub use select::{Selection, SelectionError, SelectionReason, WaitLimit, select, select_within};
pub use sent::{
    ConversationHash, EndpointUsage, FoundConversation, PreviousTurn, ResumedConversation,
    SentRequest, SentRequestId, SentRequests, SharedPrefix,
};
pub use shortlist::{COMPARED_WHOLE_MAX, LONGEST_PREFIXES, draw};
pub use speed::{DecodeSpeed, PrefillSpeed};
