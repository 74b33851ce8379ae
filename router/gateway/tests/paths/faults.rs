//! What can go wrong, where, and when.

use std::time::Duration;

use crate::fleet::Fleet;

/// A part of a path. The numbers are positions in the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// A peer's gateway, at all its addresses.
    Cluster(usize),
    /// A cluster, and one of its addresses.
    Link(usize, usize),
    /// All engines of a cluster that have this model.
    Model(usize, &'static str),
    Engine(usize),
    /// A prefill engine or P2P source, and the engine that reads from it.
    Pair(usize, usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    Answers500,
    /// A stream has status 200, and an error instead of its first token.
    ErrorEvent,
    /// The connection closes after each request for inference.
    CutsConnections,
    Dead,

    /// Health and metrics still answer.
    SchedulerStuck,
    /// Connections open, and nothing answers.
    Frozen,
    /// Connections neither open nor carry anything.
    SilentLink,

    Answers429,
    /// The engine works, and refuses further requests with 503.
    Full,
    /// A peer answers 413.
    SmallBodyLimit,
    /// A peer answers 401.
    KeyRevoked,

    /// SGLang fails only at `/v1/responses`, in a stream with `response.failed`.
    ResponseFailed,
    HandsNothingOver,
    FetchBringsNothing,
    BootstrapUnreachable,
    RefusedHandshake,
}

/// The time in which polls show that a fault has healed.
pub(crate) const POLLED_WITHIN: Duration = Duration::from_secs(10);
/// The same for faults that only a half-open probe shows to be over.
const PROBED_WITHIN: Duration = Duration::from_secs(35);

impl FaultKind {
    pub(crate) fn recovery_time(self) -> Duration {
        match self {
            Self::Dead | Self::Frozen | Self::SilentLink => POLLED_WITHIN,
            _ => PROBED_WITHIN,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    pub(crate) part: Part,
    pub(crate) begins_at: Duration,
    /// `None`: when all requests have ended, so that healing rescues none that hangs.
    pub(crate) heals_at: Option<Duration>,
}

impl Fault {
    pub(crate) fn affects(&self, part: Part, fleet: &Fleet) -> bool {
        let whole = match part {
            Part::Engine(id) => Part::Model(fleet.engines[id].cluster, fleet.engines[id].model),
            Part::Link(cluster, _) => Part::Cluster(cluster),
            _ => part,
        };
        self.part == part || self.part == whole
    }
}
