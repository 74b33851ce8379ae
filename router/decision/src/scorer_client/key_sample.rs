//! Fetches this cluster's sample of keys for a peer.

use std::time::Duration;

use bytes::Bytes;

use super::{ScoreError, Scorers};

const TIMEOUT: Duration = Duration::from_secs(10);

impl Scorers {
    /// An encoded `KeySample`. Every gateway asks the same scorer while that works, because only
    /// that scorer knows the position `after`.
    pub async fn sample_keys(&self, after: u64) -> Result<Bytes, ScoreError> {
        let nodes = self.shared.pool.nodes();
        let mut last = ScoreError::NoScorer;
        for node in nodes.iter().filter(|node| node.is_available()) {
            let call = node.api.sample_keys(after, TIMEOUT);
            last = match tokio::time::timeout(TIMEOUT, call).await {
                Ok(Ok(sample)) => return Ok(sample.encoded()),
                Ok(Err(failure)) => ScoreError::Failed {
                    scorer: node.name.clone(),
                    failure,
                },
                Err(_) => ScoreError::Late(TIMEOUT),
            };
        }
        Err(last)
    }
}
