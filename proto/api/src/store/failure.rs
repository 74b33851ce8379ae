//! Failures of the store's calls, to a status and back.
//!
//! | failure | code | metadata |
//! |---|---|---|
//! | `Invalid` | `INVALID_ARGUMENT` | `kvatlas-field` |
//! | `TooLarge` | `RESOURCE_EXHAUSTED` | `kvatlas-reason: too-large`, `kvatlas-bytes`, `kvatlas-limit` |
//! | `Busy` | `RESOURCE_EXHAUSTED` | |
//! | `NotLeader` | `FAILED_PRECONDITION` | `kvatlas-reason: not-leader`, `kvatlas-leader` if known |
//! | `Refused` | `FAILED_PRECONDITION` | `kvatlas-reason: refused` |
//! | `Lagged` | `ABORTED` | `kvatlas-reason: lagged`, `kvatlas-revision` |
//! | `Diverged` | `FAILED_PRECONDITION` | `kvatlas-reason: diverged`, `kvatlas-revision` |
//! | `Unavailable` | `UNAVAILABLE` | |
//! | `Closed` | `UNAVAILABLE` | `kvatlas-reason: closed` |

use proto_model::Revision;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::failure::FIELD_KEY;
use crate::{InvalidBatch, limits};

const REASON: &str = "kvatlas-reason";
const LEADER: &str = "kvatlas-leader";
const BYTES: &str = "kvatlas-bytes";
const LIMIT: &str = "kvatlas-limit";
const REVISION: &str = "kvatlas-revision";

/// Why an append or a watch failed, as reported over gRPC.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreFailure {
    #[error("invalid request: {message}")]
    Invalid {
        field: Option<String>,
        message: String,
    },
    #[error("{bytes} bytes exceed the limit of {limit}; split the batch")]
    TooLarge {
        bytes: u64,
        /// 0 if the server did not name it.
        limit: u64,
    },
    #[error("{message}")]
    Busy { message: String },
    #[error("not the leader{}", hint(.leader.as_deref()))]
    NotLeader {
        /// The leader's `host:port`, if it is known.
        leader: Option<String>,
    },
    /// The store takes other batches, but not this one.
    #[error("{message}")]
    Refused { message: String },
    #[error("fell behind at revision {}; watch again", at.0)]
    Lagged { at: Revision },
    #[error("the store has another fingerprint at revision {}; watch again from a snapshot", at.0)]
    Diverged { at: Revision },
    #[error("{message}")]
    Unavailable { message: String },
    #[error("{message}")]
    Closed { message: String },
}

fn hint(leader: Option<&str>) -> String {
    leader.map_or_else(String::new, |leader| format!("; it is {leader}"))
}

impl StoreFailure {
    /// A short name for metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Invalid { .. } => "invalid",
            Self::TooLarge { .. } => "too_large",
            Self::Busy { .. } => "busy",
            Self::NotLeader { .. } => "not_leader",
            Self::Refused { .. } => "refused",
            Self::Lagged { .. } => "lagged",
            Self::Diverged { .. } => "diverged",
            Self::Unavailable { .. } => "unavailable",
            Self::Closed { .. } => "closed",
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::Invalid { .. } => Code::InvalidArgument,
            Self::TooLarge { .. } | Self::Busy { .. } => Code::ResourceExhausted,
            Self::NotLeader { .. } | Self::Refused { .. } | Self::Diverged { .. } => {
                Code::FailedPrecondition
            }
            Self::Lagged { .. } => Code::Aborted,
            Self::Unavailable { .. } | Self::Closed { .. } => Code::Unavailable,
        }
    }
}

impl From<InvalidBatch> for StoreFailure {
    fn from(invalid: InvalidBatch) -> Self {
        match invalid {
            InvalidBatch::TooLarge { limit } => Self::TooLarge {
                bytes: limit as u64 + 1,
                limit: limit as u64,
            },
            InvalidBatch::Field { ref field, .. } => Self::Invalid {
                field: Some(field.clone()),
                message: invalid.to_string(),
            },
        }
    }
}

impl From<StoreFailure> for Status {
    fn from(failure: StoreFailure) -> Self {
        let mut status = Self::new(failure.code(), failure.to_string());

        let metadata = status.metadata_mut();
        match failure {
            StoreFailure::Invalid { field, .. } => {
                if let Some(field) = field {
                    put(metadata, FIELD_KEY, &field);
                }
            }
            StoreFailure::TooLarge { bytes, limit } => {
                put(metadata, REASON, "too-large");
                put(metadata, BYTES, &bytes.to_string());
                put(metadata, LIMIT, &limit.to_string());
            }
            StoreFailure::NotLeader { leader } => {
                put(metadata, REASON, "not-leader");
                if let Some(leader) = leader {
                    put(metadata, LEADER, &leader);
                }
            }
            StoreFailure::Lagged { at } => {
                put(metadata, REASON, "lagged");
                put(metadata, REVISION, &at.0.to_string());
            }
            StoreFailure::Diverged { at } => {
                put(metadata, REASON, "diverged");
                put(metadata, REVISION, &at.0.to_string());
            }
            StoreFailure::Refused { .. } => put(metadata, REASON, "refused"),
            StoreFailure::Closed { .. } => put(metadata, REASON, "closed"),
            StoreFailure::Busy { .. } | StoreFailure::Unavailable { .. } => {}
        }

        status
    }
}

/// Skips a value that is not valid in a header. The status message has the same information.
fn put(metadata: &mut MetadataMap, key: &'static str, value: &str) {
    if let Ok(value) = MetadataValue::<Ascii>::try_from(value) {
        metadata.insert(key, value);
    }
}

impl From<&Status> for StoreFailure {
    fn from(status: &Status) -> Self {
        let get = |key| status.metadata().get(key)?.to_str().ok();
        let number = |key| get(key).and_then(|text| text.parse::<u64>().ok());
        let message = || status.message().to_owned();

        match (status.code(), get(REASON)) {
            (Code::FailedPrecondition, Some("not-leader")) => Self::NotLeader {
                leader: get(LEADER)
                    .filter(|text| is_address(text))
                    .map(str::to_owned),
            },
            (Code::FailedPrecondition, Some("refused")) => Self::Refused { message: message() },
            (Code::ResourceExhausted, Some("too-large")) => Self::TooLarge {
                bytes: number(BYTES).unwrap_or_default(),
                limit: number(LIMIT).unwrap_or_default(),
            },
            (Code::ResourceExhausted, _) => Self::Busy { message: message() },
            // gRPC's own status for a message above the server's size limit.
            (Code::OutOfRange, _) => Self::TooLarge { bytes: 0, limit: 0 },
            (Code::Aborted, Some("lagged")) => Self::Lagged {
                at: Revision(number(REVISION).unwrap_or_default()),
            },
            (Code::FailedPrecondition, Some("diverged")) => Self::Diverged {
                at: Revision(number(REVISION).unwrap_or_default()),
            },
            (Code::InvalidArgument, _) => Self::Invalid {
                field: get(FIELD_KEY).map(str::to_owned),
                message: message(),
            },
            (Code::Unavailable, Some("closed")) => Self::Closed { message: message() },
            (code, _) => Self::Unavailable {
                message: format!("{code:?}: {}", status.message()),
            },
        }
    }
}

/// Whether `text` is a plausible `host:port`. The text comes from another process, and the client
/// will connect to it.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || ".-_:[]".contains(character);
    !host.is_empty()
        && host.len() <= limits::HOST_BYTES
        && host.chars().all(is_allowed)
        && port.parse::<u16>().is_ok_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_survives_the_wire() {
        let text = || "what".to_owned();
        for failure in [
            StoreFailure::TooLarge { bytes: 9, limit: 7 },
            StoreFailure::Busy { message: text() },
            StoreFailure::Refused { message: text() },
            StoreFailure::NotLeader { leader: None },
            StoreFailure::NotLeader {
                leader: Some("node-1.store:7400".to_owned()),
            },
            StoreFailure::NotLeader {
                leader: Some("[::1]:7400".to_owned()),
            },
            StoreFailure::Lagged {
                at: Revision(u64::MAX),
            },
            StoreFailure::Diverged { at: Revision(7) },
            StoreFailure::Closed { message: text() },
        ] {
            let status = Status::from(failure.clone());
            assert_eq!(StoreFailure::from(&status), failure);
        }

        let invalid = StoreFailure::Invalid {
            field: Some("commands[0]".to_owned()),
            message: text(),
        };
        let StoreFailure::Invalid { field, message } = StoreFailure::from(&Status::from(invalid))
        else {
            panic!("invalid stays invalid");
        };
        assert_eq!(field.as_deref(), Some("commands[0]"));
        assert!(message.contains("what"), "{message}");
    }

    #[test]
    fn invalid_leader_hint_is_dropped() {
        for text in [
            "",
            "host",
            ":7400",
            "host:0",
            "host:65536",
            "host:x",
            "ho st:1",
            "a/b:1",
            "u@h:1",
        ] {
            let status = Status::from(StoreFailure::NotLeader {
                leader: Some(text.to_owned()),
            });

            let read = StoreFailure::from(&status);
            assert_eq!(read, StoreFailure::NotLeader { leader: None }, "{text}");
        }
    }

    #[test]
    fn other_grpc_statuses_map_to_unavailable() {
        for code in [
            Code::Internal,
            Code::Unknown,
            Code::Cancelled,
            Code::DeadlineExceeded,
        ] {
            let read = StoreFailure::from(&Status::new(code, "what"));
            assert!(matches!(read, StoreFailure::Unavailable { .. }), "{code:?}");
        }
    }
}
