//! Keeps this scorer's copy of each peer's sample of keys current.
//!
//! The same sample is read in one of two ways: through the peer's `gateways`, or from its `scorers`.

mod gateways;
mod scorers;
mod source;

pub use gateways::{GatewaySampleSource, PeerGateways};
pub use scorers::ScorerSampleSource;
pub use source::{SampleFailure, SampleSource};

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use super::samples::PeerSample;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The largest sample takes 20 s at 10 Mbit/s.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// After a read that has timed out. A narrow link would otherwise never deliver a large sample.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(90);

/// Applies the changes of the peer's sample to `sample`. There is a finding while the peer is lost or
/// unheard. Never returns.
pub async fn follow_peer(mut source: impl SampleSource, sample: &Arc<PeerSample>) {
    let reporter = FindingReporter::default();
    let location = source.location();
    let mut position = 0;
    let mut pause = Duration::ZERO;
    let mut timeout = READ_TIMEOUT;
    let mut last_failure: Option<SampleFailure> = None;

    loop {
        let times_out_at = Instant::now() + pause + timeout;
        let source = &mut source;
        let mut read = pin!(async move {
            sleep(pause).await;
            source.read_after(position, timeout).await
        });

        // On a link that drops packets, the peer is lost before the read fails.
        let answer = match timeout_at(sample.lost_at(), &mut read).await {
            Ok(answer) => answer,
            Err(_) => {
                let failure = last_failure.clone().unwrap_or_else(SampleFailure::silence);
                reporter.set(vec![lost_finding(&sample.name, &location, failure)]);
                read.await
            }
        };

        match answer {
            Ok(changes) if changes.incomplete => {
                pause = RETRY_INTERVAL;
                last_failure = Some(SampleFailure::new(
                    "its scorer is still collecting the sample",
                    "if that lasts, run kvatlas doctor in that cluster",
                ));
            }
            Ok(changes) => {
                position = changes.position;

                // The changes are lost only if the runtime shuts down.
                let copy = Arc::clone(sample);
                let _ = spawn_blocking(move || copy.apply(&changes)).await;

                pause = sample.pause();
                timeout = READ_TIMEOUT;
                last_failure = None;
                reporter.set(Vec::from_iter(
                    sample.is_unheard().then(|| unheard_finding(&sample.name)),
                ));
            }
            Err(failure) => {
                if Instant::now() >= times_out_at {
                    timeout = SLOW_READ_TIMEOUT;
                }

                // After the first failure, the next address is tried at once.
                pause = if last_failure.is_some() {
                    RETRY_INTERVAL
                } else {
                    Duration::ZERO
                };
                last_failure = Some(failure);
            }
        }
    }
}

fn unheard_finding(peer: &str) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::PeerEnginesUnheard,
        subject: format!("engines of peer {peer}"),
        seen: "none of the peer's engines is heard, so no answer names that cluster".to_owned(),
        expected: "engines whose KV events reach the peer's index".to_owned(),
        fix: "run kvatlas doctor in that cluster, and check its engines and ingestors".to_owned(),
    }
}

fn lost_finding(peer: &str, location: &str, failure: SampleFailure) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::PeerSampleLost,
        subject: format!("keys of peer {peer}"),
        seen: format!("the peer is lost: {:.400}", failure.seen),
        expected: format!("a sample at {location}"),
        fix: failure.advice,
    }
}
