//! An engine's state, its cause, and what to do about it.

use common_engine::TlsFailureKind;
use common_server::finding::Level;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineState {
    Starting,
    Up,
    Asleep,
    Failing,
    Stalled,
    Silent,
    /// An operator has drained it, or its pod is terminating.
    Draining,
    /// A node of another endpoint's engine.
    Worker,
}

impl EngineState {
    pub const ALL: [Self; 8] = [
        Self::Starting,
        Self::Up,
        Self::Asleep,
        Self::Failing,
        Self::Stalled,
        Self::Silent,
        Self::Draining,
        Self::Worker,
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Up => "up",
            Self::Asleep => "asleep",
            Self::Failing => "failing",
            Self::Stalled => "stalled",
            Self::Silent => "silent",
            Self::Draining => "draining",
            Self::Worker => "worker",
        }
    }
}

/// A request goes to one of the engines in the best health tier. The best tier comes first here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthTier {
    /// Up, not asked yet, or due for a half-open probe.
    Healthy,
    /// Up, but its last requests have failed or have no answer.
    Degraded,
    LastResort,
    /// Gets no prompt, even if there is no other engine.
    Excluded,
}

impl HealthTier {
    pub(crate) const ALL: [Self; 4] = [
        Self::Healthy,
        Self::Degraded,
        Self::LastResort,
        Self::Excluded,
    ];
}

/// Why an engine is not up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    NotAsked,
    NotListening,
    Loading,
    Sleeps,
    Paused,
    Unhealthy,
    RequestsFail,
    NoProgress,
    Unreachable,
    NoAnswer,
    Tls(TlsFailureKind),
    Worker,
}

/// The one wording of a cause, for the log, metrics, `kvatlas pool` and `kvatlas doctor`.
#[derive(Debug, Clone, Copy)]
pub struct CauseExplanation {
    pub state: EngineState,
    pub level: Level,
    /// For metrics.
    pub label: &'static str,
    pub seen: &'static str,
    pub advice: &'static str,
}

impl Cause {
    pub(crate) fn is_down(self) -> bool {
        !matches!(self, Self::NotAsked | Self::RequestsFail | Self::NoProgress)
    }

    #[must_use]
    pub fn explain(self) -> CauseExplanation {
        use EngineState::{Asleep, Failing, Silent, Stalled, Starting, Worker};
        const START: &str = "start the engine, check its address, or remove the endpoint";
        const RESTART: &str = "read the engine's log, and restart it";

        let (state, label, seen, advice) = match self {
            Self::NotAsked => (Starting, "not_asked", "it has not answered yet", "wait"),
            Self::NotListening => (
                Starting,
                "not_listening",
                "it accepts no connections",
                START,
            ),
            Self::Loading => (
                Starting,
                "loading",
                "its health check has not passed yet",
                "wait until it has loaded its model, or read its log",
            ),
            Self::Sleeps => (
                Asleep,
                "sleeps",
                "its metrics say that it sleeps",
                "POST /wake_up to it when it is needed",
            ),
            Self::Paused => (
                Asleep,
                "paused",
                "it says that it is paused or not ready",
                "resume it when it is needed",
            ),
            Self::Unhealthy => (Failing, "unhealthy", "its health check fails", RESTART),
            Self::RequestsFail => (
                Failing,
                "requests_fail",
                "it fails requests while other engines serve them",
                RESTART,
            ),
            Self::NoProgress => (
                Stalled,
                "no_progress",
                "it has waiting requests but generates no tokens",
                RESTART,
            ),
            Self::Unreachable => (Silent, "unreachable", "it accepts no connections", START),
            Self::NoAnswer => (
                Silent,
                "no_answer",
                "it has answered nothing for 3 s",
                "check the engine's process, its machine and the network",
            ),
            Self::Tls(fault) => {
                let (seen, advice) = explain_tls(fault);
                (Silent, "tls", seen, advice)
            }
            Self::Worker => (
                Worker,
                "worker",
                "it is a worker of an engine on several nodes, and serves no requests",
                "list the node that serves HTTP",
            ),
        };

        let is_temporary =
            state == Asleep || matches!(self, Self::NotAsked | Self::Loading | Self::Worker);
        let level = if is_temporary {
            Level::Warning
        } else {
            Level::Error
        };
        CauseExplanation {
            state,
            level,
            label,
            seen,
            advice,
        }
    }
}

/// What is seen, and what to do.
fn explain_tls(fault: TlsFailureKind) -> (&'static str, &'static str) {
    match fault {
        TlsFailureKind::Required => (
            "its port speaks TLS, but it is called with plain HTTP",
            "for discovered engines, set epp.pool.scheme to https (in the chart, \
             modelServers.tls.enabled); list any other engine as https://HOST:PORT",
        ),
        TlsFailureKind::Absent => (
            "it is called with HTTPS, but its port does not speak TLS",
            "start the engine with a certificate, or change epp.pool.scheme or the engine's URL to http",
        ),
        TlsFailureKind::UnknownAuthority => (
            "its TLS certificate is not from a trusted authority",
            "put the authority's certificate into the file that SSL_CERT_FILE names (in the chart, \
             modelServers.tls.caSecret), or replace the engine's certificate",
        ),
        TlsFailureKind::WrongName => (
            "its TLS certificate is for another name",
            "set epp.pool.server_name to a name that all engines' certificates have (in the chart, \
             modelServers.tls.serverName), or replace the engine's certificate",
        ),
        TlsFailureKind::Expired => (
            "its TLS certificate has expired, or is not valid yet",
            "renew the engine's certificate, or check the clocks",
        ),
        TlsFailureKind::Handshake => (
            "the TLS handshake fails",
            "let the engine serve TLS 1.2 or 1.3 without client certificates. Its own certificate needs \
             CA:FALSE and a subjectAltName, even if it is self-signed, and an RSA, P-256, P-384 or Ed25519 key",
        ),
    }
}
