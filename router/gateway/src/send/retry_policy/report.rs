//! Classifies the result of one attempt for the retry policy, without regard to the request's other attempts.

use std::time::Duration;

use pool_monitor::{Outcome, PathFault};

use super::{AttemptHealthVerdict, BLAMELESS};

#[derive(Debug, Clone, Copy)]
pub(crate) struct AttemptReport {
    pub(crate) side: PathSide,
    /// That side was sent a data-parallel rank.
    pub(crate) named_rank: bool,
    pub(crate) result: Result<ReplySummary, Failure>,
}

/// The part of a path that has ended its attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathSide {
    Engine,
    KvSource,
    /// The request has waited at a pair, and nothing shows for which of the two.
    Both,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplySummary {
    /// The status of the response, or that of an error in its first event.
    pub(crate) status: u16,
    /// The status means that the engine has no room.
    pub(crate) is_busy: bool,
    /// The engine was sent the gateway's key, and not the client's.
    pub(crate) had_gateway_key: bool,
    pub(crate) origin: ReplyOrigin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyOrigin {
    Engine,
    /// An endpoint that is another gateway.
    ChainedGateway {
        reached: usize,
    },
    /// A proxy on the way to a peer.
    Proxy,
    /// A peer's gateway. Its failures say how many engines the request has reached.
    Peer {
        reached: Option<usize>,
    },
}

/// Why an engine gave no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    Unreachable,
    /// The connection has ended, or has brought no HTTP. The request may have ended the engine.
    Cut,
    /// The connection has died in silence. The engine may compute the request, and take a second copy.
    Dead,
    /// The gateway has stopped waiting, because the engine is down or shows no work.
    TimedOut,
    /// The engine has sent nothing for as long as the settings allow.
    Silent(Duration),
    /// The gateway does without a KV transfer, for a cause that says nothing about the pair.
    TransferWithdrawn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptResultKind {
    /// A success, or a refusal that every engine would give.
    Final,
    /// Another engine may have the model, the route or a longer context.
    NotHere(u16),
    Busy,
    /// A peer's own settings or state refuse the request, or those of a proxy before it.
    Declined,
    KeyRefused,
    Failed(u16),
    NoAnswer(Failure),
}

impl AttemptReport {
    pub(super) fn meaning(self, names_model: bool) -> AttemptResultKind {
        let reply = match self.result {
            Ok(reply) => reply,
            Err(failure) => return AttemptResultKind::NoAnswer(failure),
        };

        match reply.status {
            401 if reply.had_gateway_key && (names_model || self.went_to_peer()) => {
                AttemptResultKind::KeyRefused
            }
            _ if reply.is_declined(names_model) => AttemptResultKind::Declined,
            _ if reply.is_busy => AttemptResultKind::Busy,
            status @ 500.. if names_model || status == 503 => AttemptResultKind::Failed(status),
            status @ (400 | 404 | 405) if names_model => AttemptResultKind::NotHere(status),
            _ => AttemptResultKind::Final,
        }
    }

    pub(super) fn engines_reached(self, meaning: AttemptResultKind) -> usize {
        match (meaning, self.origin()) {
            (
                _,
                Some(ReplyOrigin::Peer {
                    reached: Some(reached),
                }),
            ) => reached,
            (_, Some(ReplyOrigin::ChainedGateway { reached })) => reached.max(1),
            (AttemptResultKind::NoAnswer(Failure::Unreachable | Failure::TransferWithdrawn), _)
            | (AttemptResultKind::Declined, _) => 0,
            _ => 1,
        }
    }

    pub(super) fn is_from_peer(self) -> bool {
        matches!(self.origin(), Some(ReplyOrigin::Peer { .. }))
    }

    pub(super) fn went_to_peer(self) -> bool {
        matches!(
            self.origin(),
            Some(ReplyOrigin::Peer { .. } | ReplyOrigin::Proxy)
        )
    }

    /// Whether [`AttemptResultKind::NotHere`] holds for the whole path. Both engines of a pair answer 400 to a
    /// long prompt, whereas a model may be missing at the prefill engine alone.
    pub(super) fn is_refused_by_path(self) -> bool {
        self.side == PathSide::Engine || self.status() == Ok(400)
    }

    pub(super) fn may_be_about_rank(self) -> bool {
        self.named_rank && matches!(self.status(), Ok(400 | 422))
    }

    /// Whether a vLLM that was sent a KV transfer may serve the plain body.
    pub(super) fn may_be_about_transfer(self) -> bool {
        matches!(
            self.status(),
            Ok(400 | 422 | 500)
                | Err(Failure::Cut | Failure::TimedOut | Failure::TransferWithdrawn)
        )
    }

    pub(super) fn verdict_on_transfer(self) -> AttemptHealthVerdict {
        match self.status() {
            Ok(status) => AttemptHealthVerdict::PathSuspect(PathFault::Status(status)),
            Err(Failure::TransferWithdrawn) => BLAMELESS,
            Err(_) => AttemptHealthVerdict::PathSuspect(PathFault::NoAnswer),
        }
    }

    fn status(self) -> Result<u16, Failure> {
        self.result.map(|reply| reply.status)
    }

    fn origin(self) -> Option<ReplyOrigin> {
        self.result.ok().map(|reply| reply.origin)
    }
}

impl ReplySummary {
    fn is_declined(self, names_model: bool) -> bool {
        let is_about_settings = matches!(self.status, 401 | 403 | 413 | 414 | 431);
        match self.origin {
            ReplyOrigin::Engine | ReplyOrigin::ChainedGateway { .. } => false,
            ReplyOrigin::Proxy => {
                is_about_settings || (names_model && matches!(self.status, 300..500))
            }
            ReplyOrigin::Peer { reached } => {
                is_about_settings || (reached == Some(0) && self.status >= 400)
            }
        }
    }
}

impl AttemptResultKind {
    /// Whether the request may have crashed or blocked the engine. With 503, an engine has not taken it.
    pub(super) fn may_have_harmed(self) -> bool {
        match self {
            Self::Failed(status) => status != 503,
            Self::NoAnswer(
                Failure::Cut | Failure::Dead | Failure::TimedOut | Failure::Silent(_),
            ) => true,
            _ => false,
        }
    }

    pub(super) fn verdict_on_engine(self) -> AttemptHealthVerdict {
        match self {
            Self::Busy => AttemptHealthVerdict::Ended(Outcome::Busy),
            Self::Failed(_) | Self::KeyRefused | Self::NoAnswer(Failure::Cut | Failure::Dead) => {
                AttemptHealthVerdict::Suspect
            }
            Self::NoAnswer(Failure::Unreachable) => {
                AttemptHealthVerdict::Ended(Outcome::Unreachable)
            }
            Self::NoAnswer(Failure::TimedOut | Failure::Silent(_)) => {
                AttemptHealthVerdict::Ended(Outcome::Abandoned)
            }
            _ => BLAMELESS,
        }
    }

    /// A peer's other models may work.
    pub(super) fn verdict_on_peer(self) -> AttemptHealthVerdict {
        match self {
            Self::Failed(status) => AttemptHealthVerdict::PathSuspect(PathFault::Status(status)),
            Self::KeyRefused => AttemptHealthVerdict::PathSuspect(PathFault::Status(401)),
            _ => BLAMELESS,
        }
    }
}
