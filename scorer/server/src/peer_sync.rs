//! Keeps this scorer's copy of each peer's sample of keys current.
//!
//! The samples are read through the peers' gateways, so clusters need only one address of each
//! other.

use std::io;
use std::time::Duration;

use common_engine::{CallError, EngineClient};
use common_server::diagnosis::{Diagnoses, Diagnosis, Level, with_causes};
use proto_api::v1::KeySample;
use tokio::time::sleep;

use crate::peer_samples::PeerSample;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The largest sample takes 13 s at 10 Mbit/s.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A whole sample is followed by a pause, so that whole samples take at most this much of the link.
const WHOLE_BYTES_PER_SECOND: f64 = 500e3;

/// Gateways restart, so only this many failures in a row are a finding.
const FAILURES_FOR_FINDING: usize = 5;

/// The gateways of one peer.
pub trait PeerGateways {
    /// The path at which a gateway serves its cluster's sample.
    const KEYS_PATH: &str;

    /// The configured URL, for findings.
    fn url(&self) -> &str;

    /// A client for each address that the URL has now. The list is never empty.
    fn clients(&self) -> impl Future<Output = io::Result<Vec<EngineClient>>> + Send;
}

/// Applies the changes of the peer's sample to `sample`. Never returns.
pub async fn follow_peer<G: PeerGateways>(gateways: G, sample: &PeerSample) {
    let diagnoses = Diagnoses::default();
    let mut follower = Follower {
        gateways,
        client: None,
        position: 0,
        failures: 0,
    };

    loop {
        let mut pause = POLL_INTERVAL;
        match follower.read_changes().await {
            Ok(changes) => {
                sample.apply(&changes);
                follower.position = changes.position;
                follower.failures = 0;
                diagnoses.clear();

                if changes.whole {
                    let bytes = size_of_val(&changes.stored[..]);
                    pause += Duration::from_secs_f64(bytes as f64 / WHOLE_BYTES_PER_SECOND);
                }
            }
            Err(error) => {
                follower.failures += 1;
                if follower.failures >= FAILURES_FOR_FINDING {
                    diagnoses.set(vec![follower.finding(&sample.name, &error)]);
                }
            }
        }
        sleep(pause).await;
    }
}

struct Follower<G> {
    gateways: G,
    /// The gateway that answered last. It is kept, because each scorer has its own positions.
    client: Option<EngineClient>,
    position: u64,
    /// Failed reads in a row. Each failure moves on to the next gateway.
    failures: usize,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Lookup(#[from] io::Error),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("status {status}: {message:.200}")]
    Refused { status: u16, message: String },
    #[error("a response that is not a sample of block keys")]
    NoSample,
}

impl<G: PeerGateways> Follower<G> {
    async fn read_changes(&mut self) -> Result<KeySample, ReadError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let mut clients = self.gateways.clients().await?;
                clients
                    .swap_remove(self.failures % clients.len())
                    .with_long_answers()
            }
        };

        let path = format!("{}?after={}", G::KEYS_PATH, self.position);
        let answer = client.get(&path, READ_TIMEOUT).await?;
        if answer.status != 200 {
            let refusal: serde_json::Value =
                serde_json::from_slice(&answer.body).unwrap_or_default();
            return Err(ReadError::Refused {
                status: answer.status.as_u16(),
                message: refusal["error"]["message"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
            });
        }

        let changes = KeySample::decoded(answer.body).ok_or(ReadError::NoSample)?;
        self.client = Some(client);
        Ok(changes)
    }

    fn finding(&self, peer: &str, error: &ReadError) -> Diagnosis {
        Diagnosis {
            level: Level::Warning,
            subject: format!("keys of peer {peer}"),
            seen: with_causes(error),
            expected: format!("a sample at {}{}", self.gateways.url(), G::KEYS_PATH),
            advice: "check its gateway, its scorers and the peer's key_file; until then its \
                     prefixes are known only from the requests that were sent there"
                .to_owned(),
        }
    }
}
