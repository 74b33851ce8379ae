//! Finds out whether TLS keeps requests from an engine.
//!
//! Answers to queries do not prove the opposite. They may come over a connection that is older than the
//! engine's certificate, and some servers answer plain HTTP at a TLS port with status 400. So the verdict
//! comes from a handshake of its own.

use std::io;
use std::time::Duration;

use common_engine::{TlsFailure, TlsFailureKind};
use http::StatusCode;
use tokio::time::timeout;

use crate::Engine;

/// How often the certificate of an engine without failures is verified.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
/// The rest of the check waits meanwhile, and a plain server may never answer a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

impl Engine {
    /// Takes the error of a query's connection. A peer has a finding of its own.
    pub(super) fn note_tls_error(&self, error: &io::Error) {
        if let Some(failure) = TlsFailure::of_https(error)
            && self.peer().is_none()
        {
            self.observe(|health, _| health.tls_failure = Some(failure));
        }
    }

    /// `models` is the status of the list of models, or `None` if the query has failed before its timeout.
    pub(super) async fn check_tls(&self, models: Option<StatusCode>) {
        let has_failed = self.tls_fault().is_some();
        let is_due = if self.endpoint.url.is_https() {
            let checked_at = self.observe(|health, _| health.reachability.tls_checked_at);
            has_failed || checked_at.is_none_or(|at| at.elapsed() >= VERIFY_INTERVAL)
        } else {
            matches!(models, None | Some(StatusCode::BAD_REQUEST))
        };

        if is_due {
            self.observe(|health, now| health.reachability.tls_checked_at = Some(now));
            let handshake = Box::pin(self.client.location().tls_failure());
            if let Ok(failure) = timeout(HANDSHAKE_TIMEOUT, handshake).await {
                self.observe(|health, _| health.tls_failure = failure);
            }
        } else if has_failed {
            // The port serves plain HTTP again.
            self.observe(|health, _| health.tls_failure = None);
        }
    }

    pub(super) fn tls_fault(&self) -> Option<TlsFailureKind> {
        self.observe(|health, _| Some(health.tls_failure.as_ref()?.fault))
    }
}
