//! The trait through which the admission queue reads the engines' free capacity and cache usage. The next step,
//! `filter`, implements it.

use std::time::Duration;

use common_openai::Refused;
use router_cost::EngineGroupDemand;

use crate::hash::EnginesHash;
use crate::request::Requirements;

pub(crate) trait Supply: Send + Sync {
    /// How many more requests with these requirements and this priority the engines and peers take. In a
    /// large pool, capacity beyond `enough` requests may be left out.
    fn capacity(&self, requirements: &Requirements, priority: i32, enough: usize) -> FreeCapacity;

    /// The time until an engine of this cluster begins a request that has so many `ahead` of it in the queue. Zero
    /// while a peer takes requests from the queue too.
    fn predicted_wait(&self, requirements: &Requirements, priority: i32, ahead: usize) -> Duration;

    /// Why a request has waited in vain, unless its engines were saturated. An absent engine is not a busy
    /// one, and the client should learn the difference.
    fn absence(&self, requirements: &Requirements) -> Option<Refused>;

    fn availability(&self, requirements: &Requirements) -> ModelAvailability;

    fn caches(&self, requirements: &Requirements) -> EligibleCaches;

    /// Whether a peer would take a request for which this cluster has no room.
    fn has_peer(&self, requirements: &Requirements) -> bool;
}

/// Whether a request's model has an engine, however busy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ModelAvailability {
    /// A working engine or peer has the model.
    Served,
    /// The model's engines do not work, have lately left, or are yet to start.
    Expected,
    Unknown,
}

/// The free capacity of the endpoints that meet some requirements.
#[derive(Clone, Copy)]
pub(crate) struct FreeCapacity {
    pub(crate) endpoints: EnginesHash,
    /// Requests until all of them are saturated.
    pub(crate) requests: usize,
}

/// The engines of this cluster in whose caches a request's conversation would stay.
pub(crate) struct EligibleCaches {
    pub(crate) engines: EnginesHash,
    pub(crate) demand: EngineGroupDemand,
}

impl FreeCapacity {
    pub(crate) const NONE: Self = Self {
        endpoints: EnginesHash::NONE,
        requests: 0,
    };

    pub(crate) const UNLIMITED: Self = Self {
        endpoints: EnginesHash::NONE,
        requests: usize::MAX,
    };
}
