//! Whether an engine answers this picker at all.

use std::time::Duration;

use tokio::time::Instant;

/// An engine or a peer that has answered nothing for this long is silent.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Reachability {
    heard_at: Option<Instant>,
    /// When the first query was sent that no answer has followed.
    unanswered_since: Option<Instant>,
    is_unreachable: bool,
    /// When the first query failed to connect that no answer has followed.
    port_closed_at: Option<Instant>,
    /// When a TLS handshake was last tried as a check. `None` if a connection has failed since.
    pub(crate) tls_checked_at: Option<Instant>,
}

/// Observations.
impl Reachability {
    /// The engine has answered, with whatever status.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard_at = Some(now);
        self.unanswered_since = None;
        self.is_unreachable = false;
        self.port_closed_at = None;
    }

    /// A query has got no answer. It was put off by `delay`, which counts as silence too.
    pub(crate) fn unanswered(&mut self, sent_at: Instant, delay: Duration) {
        if self.heard_at.is_some_and(|heard_at| heard_at > sent_at) {
            return;
        }

        let due_at = sent_at.checked_sub(delay);
        let silent_since = due_at.max(self.heard_at).unwrap_or(sent_at);
        let earliest = self.unanswered_since.get_or_insert(silent_since);
        *earliest = silent_since.min(*earliest);
    }

    pub(crate) fn unreachable(&mut self) {
        self.is_unreachable = true;
        self.tls_checked_at = None;
    }

    /// After SIGTERM, vLLM 0.32 closes its port and leaves its requests without an answer.
    pub(crate) fn port_closed(&mut self, now: Instant) {
        self.unreachable();
        self.port_closed_at.get_or_insert(now);
    }

    /// The port is closed, and the silence until now does not count.
    pub(super) fn restart_silence(&mut self, now: Instant) {
        self.unreachable();
        self.port_closed_at = Some(now);
        self.unanswered_since = None;
    }
}

/// What follows from them.
impl Reachability {
    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.unanswered_since
            .is_some_and(|since| now.duration_since(since) >= SILENT_AFTER)
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    pub(super) fn is_port_closed(&self) -> bool {
        self.port_closed_at.is_some()
    }

    /// Whether the engine has answered the last query.
    pub(crate) fn is_heard(&self) -> bool {
        self.heard_at.is_some() && self.unanswered_since.is_none() && !self.is_unreachable
    }

    /// When the engine last answered this picker, whatever has happened since.
    pub(crate) fn heard_at(&self) -> Option<Instant> {
        self.heard_at
    }

    /// When the engine last answered this picker. `None` unless it [is heard](Self::is_heard).
    pub(crate) fn answered_at(&self) -> Option<Instant> {
        self.heard_at.filter(|_| self.is_heard())
    }

    /// For how long all queries have failed, and no token has come.
    pub(crate) fn unanswered_for(&self, now: Instant) -> Duration {
        let since = self
            .unanswered_since
            .into_iter()
            .chain(self.port_closed_at)
            .min();
        since.map_or(Duration::ZERO, |since| now - since)
    }
}
