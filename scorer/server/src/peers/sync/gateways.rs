//! Reads a peer's sample through its gateways, so that clusters with gateways need only one address
//! of each other.

use std::io;
use std::time::Duration;

use common_engine::{EngineCallError, EngineClient};
use common_server::finding::with_causes;
use proto_api::v1::KeySample;

use super::source::{SampleFailure, SampleSource};

const ADVICE: &str = "check its gateway, its scorers and the peer's key_file; until then its \
    prefixes are known only from the requests that were sent there";

/// The gateways of one peer.
pub trait PeerGateways {
    /// The path at which a gateway serves its cluster's sample.
    const KEYS_PATH: &str;

    /// The configured URL, for findings.
    fn url(&self) -> &str;

    /// A client for each address that the URL has now. The list is never empty.
    fn clients(&self) -> impl Future<Output = io::Result<Vec<EngineClient>>> + Send;
}

pub struct GatewaySampleSource<G> {
    gateways: G,
    /// The gateway that answered last.
    client: Option<EngineClient>,
    /// Each failure moves on to the next gateway.
    failures: usize,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Lookup(#[from] io::Error),
    #[error(transparent)]
    Call(#[from] EngineCallError),
    #[error("status {status}: {message:.200}")]
    Refused { status: u16, message: String },
    #[error("a response that is not a sample of block keys")]
    NoSample,
}

impl<G: PeerGateways + Send + Sync> SampleSource for GatewaySampleSource<G> {
    fn location(&self) -> String {
        format!("{}{}", self.gateways.url(), G::KEYS_PATH)
    }

    async fn read_after(
        &mut self,
        position: u64,
        timeout: Duration,
    ) -> Result<KeySample, SampleFailure> {
        self.read_changes(position, timeout).await.map_err(|error| {
            self.failures += 1;
            SampleFailure::new(with_causes(&error), ADVICE)
        })
    }
}

impl<G: PeerGateways> GatewaySampleSource<G> {
    pub fn new(gateways: G) -> Self {
        Self {
            gateways,
            client: None,
            failures: 0,
        }
    }

    async fn read_changes(
        &mut self,
        position: u64,
        timeout: Duration,
    ) -> Result<KeySample, ReadError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let mut clients = self.gateways.clients().await?;
                clients
                    .swap_remove(self.failures % clients.len())
                    .with_long_answers()
            }
        };

        let path = format!("{}?after={position}&dense=true", G::KEYS_PATH);
        let answer = client.get(&path, timeout).await?;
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

        let mut changes = KeySample::decoded(answer.body).ok_or(ReadError::NoSample)?;
        // A gateway can route without KV events, so an empty index is no fault there.
        changes.engines.take_if(|engines| engines.total == 0);

        self.client = Some(client);
        Ok(changes)
    }
}
