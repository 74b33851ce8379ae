//! An engine's load, its speed, and how much it can take. The monitor fills these types in, and the
//! router's cost reads them. The crate is sync and pure.

mod adapters;
mod backlog;
mod capacity;
mod load;
mod policy;
mod share;
mod speed;

pub use adapters::{AdapterAvailability, AdapterId, Adapters, SentAdapters};
pub use backlog::PickerBacklog;
pub use capacity::{BATCH_SHARE_TARGET, CapacityLearner, Counters, QueuePrecedence, cache_seconds};
pub use load::{EngineCapacity, InFlightLoad, Load};
pub use policy::{COMPARED_WHOLE_MAX, Policy};
pub use share::share;
pub use speed::{DecodeSpeed, PrefillSpeed, PrefillThroughput, work};
