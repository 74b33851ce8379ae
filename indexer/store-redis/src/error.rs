//! Errors for callers, and internal errors of the link to Redis.

use indexer_store::AppendError;

/// Why a store could not be connected.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("Redis TLS options cannot be used: {reason}")]
    Tls { reason: String },
    /// The server's version or configuration is unsuitable.
    #[error("{reason}")]
    Unfit { reason: String },
    #[error(
        "keys under the prefix are damaged: {what}; delete them, or choose another prefix, and let the engines fill it anew"
    )]
    Damaged { what: String },
    #[error("Redis cannot be reached: {reason}")]
    Unreachable { reason: String },
}

impl ConnectError {
    /// Whether connecting again may succeed without an operator's action.
    #[must_use]
    pub fn retryable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }
}

/// Why an exchange with Redis failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("{0}")]
    Redis(String),
    #[error("Redis is full: {0}")]
    OutOfMemory(String),
    /// Only a change of the server, or of this user's rights, helps.
    #[error("{0}")]
    Unfit(String),
    #[error(
        "{what} is not as this version writes it; if a newer release uses this store, upgrade this process"
    )]
    Malformed { what: &'static str },
    #[error("keys under the prefix are damaged: {0}")]
    Damaged(String),
}

impl From<redis::RedisError> for LinkError {
    fn from(error: redis::RedisError) -> Self {
        // A server may quote the command it refuses; the first line is enough.
        let text = error.to_string();
        let line = text.lines().next().unwrap_or_default();
        let line = line.chars().take(300).collect();

        if error.code() == Some("NOPERM") || text.contains("unknown command") {
            Self::Unfit(line)
        } else if error.code() == Some("OOM") {
            Self::OutOfMemory(line)
        } else {
            Self::Redis(line)
        }
    }
}

impl From<LinkError> for AppendError {
    fn from(error: LinkError) -> Self {
        Self::Unavailable {
            reason: error.to_string(),
        }
    }
}

impl From<LinkError> for ConnectError {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Damaged(what) => Self::Damaged { what },
            LinkError::Malformed { what } => Self::Damaged {
                what: what.to_owned(),
            },
            LinkError::Redis(reason) | LinkError::OutOfMemory(reason) => {
                Self::Unreachable { reason }
            }
            LinkError::Unfit(reason) => Self::Unfit { reason },
        }
    }
}
