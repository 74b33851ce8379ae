//! What a JSON Web Token says about itself. Its signature is not checked here, so a claim may
//! refuse a token but never admit one.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;

#[derive(Default, Deserialize)]
pub(super) struct JwtClaims {
    sub: Option<String>,
    /// In seconds since 1970.
    exp: Option<f64>,
}

impl JwtClaims {
    /// `None` for a token of another form.
    pub(super) fn of(token: &str) -> Option<Self> {
        let payload = token.split('.').nth(1)?.trim_end_matches('=');
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
    }

    pub(super) fn account(&self) -> Option<String> {
        service_account_of(self.sub.as_ref()?)
    }

    /// Zero after the expiry, and `None` without one.
    pub(super) fn time_left(&self) -> Option<Duration> {
        let expiry = Duration::try_from_secs_f64(self.exp?.max(0.0)).ok()?;
        Some(expiry.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default()))
    }
}

/// `NAMESPACE/NAME` if the Kubernetes user is a service account.
#[must_use]
pub fn service_account_of(user_name: &str) -> Option<String> {
    let account = user_name.strip_prefix("system:serviceaccount:")?;
    Some(account.replacen(':', "/", 1))
}
