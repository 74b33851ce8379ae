//! Explains connection errors, and rate-limits warnings about them.

use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

use common_server::escape::shell_word;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use common_server::tls::TlsSettingNames;
use parking_lot::Mutex;
use proto_api::StoreFailure;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::source::WITH_TLS;

/// Minimum time between two warnings.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// An attempt that takes this long is worth a warning before all nodes were tried.
pub(super) const SLOW: Duration = Duration::from_millis(1500);

/// A finding about the leader lasts this long after its last failure. A success does not end it,
/// because small batches may pass where large ones are lost.
const LEADER_FINDING_SHOWN: Duration = Duration::from_secs(15);

const TLS_SETTINGS: TlsSettingNames = TlsSettingNames {
    tls: "store.tls",
    authority: "store.tls.ca",
    certificate: "store.tls.certificate",
};

#[derive(Debug, Default)]
pub(super) struct ConnectionWarningReporter {
    last: Mutex<Option<Instant>>,
    leader_finding: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl ConnectionWarningReporter {
    pub(super) fn warn(&self, node: &str, failure: &impl Display) {
        let now = Instant::now();
        let mut last = self.last.lock();
        if last.is_some_and(|last| now.saturating_duration_since(last) < WARN_EVERY) {
            return;
        }
        *last = Some(now);
        drop(last);

        tracing::warn!(node, %failure, "the store cannot be used; trying on");
    }

    /// The nodes judge their leader only among themselves, so none of them can report this.
    pub(super) fn report_unreachable_leader(&self, leader: &str) {
        let finding = FindingReporter::default();
        finding.set(vec![Finding {
            level: Level::Error,
            kind: FindingKind::StoreLeaderUnreachable,
            subject: format!("store leader {leader}"),
            seen: "the other nodes name it as their leader, but it does not answer this process's writes".to_owned(),
            expected: "a leader that ingestors and scorers can reach".to_owned(),
            fix: format!(
                "move the leadership with `kvatlas store transfer --at {}` {WITH_TLS}, from a \
                 host that reaches that node. Then check the MTU, the firewalls and the bandwidth on \
                 the way to it",
                shell_word(leader)
            ),
        }]);

        let showing = tokio::spawn(async move {
            tokio::time::sleep(LEADER_FINDING_SHOWN).await;
            finding.clear();
        });
        *self.leader_finding.lock() = Some(AbortOnDropHandle::new(showing));
    }
}

pub(super) fn unavailable(error: impl ToString) -> StoreFailure {
    StoreFailure::Unavailable {
        message: error.to_string(),
    }
}

/// Only a status that the transport created has a source; any other comes from the server.
pub(super) fn failure(status: &Status, tls: bool) -> StoreFailure {
    match status.source() {
        Some(_) => unavailable(call_failure(status, tls)),
        None => StoreFailure::from(status),
    }
}

/// Why a call to a node failed, and what to do if TLS is the reason.
#[must_use]
pub fn call_failure(status: &Status, tls: bool) -> String {
    let message = status.message();
    let Some(source) = status.source() else {
        return message.to_owned();
    };

    let mut text = with_causes(source);
    if !text.contains(message) {
        text = format!("{message}: {text}");
    }
    TLS_SETTINGS.explain(&text, tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_warnings_are_rate_limited() {
        let warnings = ConnectionWarningReporter::default();
        let last = || *warnings.last.lock();

        warnings.warn("a:1", &"gone");
        let first = last();
        assert!(first.is_some());

        tokio::time::advance(WARN_EVERY / 2).await;
        warnings.warn("a:1", &"gone");
        assert_eq!(last(), first);

        tokio::time::advance(WARN_EVERY / 2).await;
        warnings.warn("a:1", &"gone");
        assert_ne!(last(), first);
    }
}
