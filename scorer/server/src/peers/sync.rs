//! Keeps this scorer's copy of each peer's sample of keys current.
//!
//! The same sample is read in one of two ways: through the peer's `gateways`, or from its `scorers`.

mod gateways;
mod scorers;
mod source;

pub use gateways::{GatewaySource, PeerGateways};
pub use scorers::ScorerSource;
pub use source::{SampleFailure, SampleSource};

use std::pin::pin;
use std::time::Duration;

use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use tokio::time::{sleep, timeout_at};

use super::samples::{PeerSample, pause_after};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Applies the changes of the peer's sample to `sample`. There is a finding while the peer is lost.
/// Never returns.
pub async fn follow_peer(mut source: impl SampleSource, sample: &PeerSample) {
    let diagnoses = Diagnoses::default();
    let location = source.location();
    let mut position = 0;
    let mut pause = Duration::ZERO;
    let mut last_failure: Option<SampleFailure> = None;

    loop {
        let source = &mut source;
        let mut read = pin!(async move {
            sleep(pause).await;
            source.read_after(position).await
        });

        // On a link that drops packets, the peer is lost before the read fails.
        let answer = match timeout_at(sample.lost_at(), &mut read).await {
            Ok(answer) => answer,
            Err(_) => {
                let failure = last_failure.clone().unwrap_or_else(SampleFailure::silence);
                diagnoses.set(vec![finding(&sample.name, &location, failure)]);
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
                sample.apply(&changes);
                position = changes.position;
                pause = pause_after(&changes);
                last_failure = None;
                diagnoses.clear();
            }
            Err(failure) => {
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

fn finding(peer: &str, location: &str, failure: SampleFailure) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: format!("keys of peer {peer}"),
        seen: format!("the peer is lost: {:.400}", failure.seen),
        expected: format!("a sample at {location}"),
        advice: failure.advice,
    }
}
