//! Counts the calls that access control refuses, and logs who made them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Denied;
use crate::http::{FailureReason, error_code};
use crate::listener::ConnectionPeerIdentity;
use crate::metrics::{Counters, Registry};

/// Each caller gets one line in this time.
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// Further callers in one period get no line.
const LOGGED_CALLERS_MAX: usize = 32;

/// Callers behind one proxy differ in their reasons, but one address must not take all lines.
const REASONS_PER_ADDRESS_MAX: usize = 4;

/// Callers choose their paths, and the names that they claim.
const TEXT_CHARS_MAX: usize = 200;

static COUNTS: LazyLock<Counters<1>> = LazyLock::new(Counters::default);

static LOGGED: LazyLock<Mutex<LoggedCallers>> = LazyLock::new(Mutex::default);

pub fn register(registry: &mut Registry) {
    registry.declare_as(
        "kvatlas_access_denied",
        "Calls and streams that access control has refused, by result",
        COUNTS.clone(),
    );
}

pub(super) struct Refusal<'a> {
    pub(super) denied: &'a Denied,
    pub(super) connection: Option<&'a ConnectionPeerIdentity>,
    /// What the caller has shown, in words and without a secret.
    pub(super) credentials: Option<String>,
    pub(super) path: &'a str,
}

impl Refusal<'_> {
    /// Counts and logs the refusal. The result is for operators, since a stranger must not learn names.
    pub(super) fn record(self) -> FailureReason {
        let result = error_code(self.denied.status().as_u16());
        COUNTS.get_or_create(&[("result", result)]).inc();

        let reason = match self.credentials {
            Some(credentials) => format!("the caller has {credentials:.TEXT_CHARS_MAX$}"),
            None => self.denied.to_string(),
        };
        let address = self.connection.and_then(ConnectionPeerIdentity::address);
        let address = address.map(|address| address.ip().to_canonical());

        let admitted = LOGGED.lock().admit(address, &reason);
        if let Some(not_logged) = admitted {
            let from = address.map(tracing::field::display);
            let path = format!("{:.TEXT_CHARS_MAX$}", self.path);
            tracing::warn!(from, path, reason, not_logged, "a call was refused");
        }
        FailureReason(reason)
    }
}

#[derive(Default)]
struct LoggedCallers {
    period_began: Option<Instant>,
    callers: BTreeSet<(Option<IpAddr>, String)>,
    not_logged: u64,
}

impl LoggedCallers {
    /// `None` if the refusal gets no line. Otherwise how many have got none since the last line.
    fn admit(&mut self, address: Option<IpAddr>, reason: &str) -> Option<u64> {
        if self
            .period_began
            .is_none_or(|began| began.elapsed() >= LOG_PERIOD)
        {
            self.period_began = Some(Instant::now());
            self.callers.clear();
        }

        let of_address = self.callers.iter().filter(|(known, _)| *known == address);
        let has_room =
            self.callers.len() < LOGGED_CALLERS_MAX && of_address.count() < REASONS_PER_ADDRESS_MAX;
        if has_room && self.callers.insert((address, reason.to_owned())) {
            Some(std::mem::take(&mut self.not_logged))
        } else {
            self.not_logged += 1;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> Option<IpAddr> {
        Some([10, 0, 0, number].into())
    }

    #[tokio::test(start_paused = true)]
    async fn refused_caller_is_logged_once_a_period_and_hides_no_other() {
        let mut logged = LoggedCallers::default();

        let lines = (0..100).filter_map(|_| logged.admit(host(1), "no token"));
        assert_eq!(lines.count(), 1);
        assert_eq!(logged.admit(host(2), "no token"), Some(99));
        assert_eq!(logged.admit(host(1), "a revoked token"), Some(0));

        tokio::time::advance(LOG_PERIOD).await;
        assert_eq!(logged.admit(host(1), "no token"), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn address_with_many_reasons_hides_no_other() {
        let mut logged = LoggedCallers::default();

        let lines = (0..100).filter_map(|name| logged.admit(host(1), &format!("account {name}")));

        assert_eq!(lines.count(), REASONS_PER_ADDRESS_MAX);
        assert!(logged.admit(host(2), "a revoked token").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn many_refused_callers_get_a_limited_number_of_lines() {
        let mut logged = LoggedCallers::default();

        let lines = (0..=255).filter_map(|number| logged.admit(host(number), "no token"));

        assert_eq!(lines.count(), LOGGED_CALLERS_MAX);
    }
}
