//! How a response has ended. Metrics, health, the usage of API keys and the dashboard all read this
//! verdict.

use crate::RefusedKind;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The response has passed to its last event or its last byte. Its status may be an error.
    Complete,
    Failed(ResponseFault),
    /// The client has left before the end.
    Cancelled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseFault {
    /// The engine has reported an error with this status, as by an event of its stream.
    Error(u16),
    /// The connection to the engine has ended.
    BrokenOff,
    /// The engine is lost, or has sent nothing for too long.
    Silent,
    /// The front end has ended the request for a reason of its own.
    Refused(RefusedKind),
}

impl End {
    #[must_use]
    pub fn refused(kind: RefusedKind) -> Self {
        Self::Failed(ResponseFault::Refused(kind))
    }

    /// The fault of a response whose status does not show that it has failed.
    #[must_use]
    pub fn fault_behind(self, status: u16) -> Option<ResponseFault> {
        match self {
            Self::Failed(fault) if status < 400 => Some(fault),
            _ => None,
        }
    }

    /// The status under which a response that began with `status` is counted.
    #[must_use]
    pub fn counted_status(self, status: u16) -> u16 {
        match self.fault_behind(status) {
            Some(ResponseFault::Error(status)) => status,
            Some(fault) => fault.kind().status(),
            None => status,
        }
    }
}

impl ResponseFault {
    #[must_use]
    pub fn kind(self) -> RefusedKind {
        match self {
            Self::Error(429) => RefusedKind::Saturated,
            Self::Error(..500) => RefusedKind::BadRequest,
            Self::Error(_) | Self::BrokenOff => RefusedKind::EngineFailed,
            Self::Silent => RefusedKind::EngineSilent,
            Self::Refused(kind) => kind,
        }
    }
}
