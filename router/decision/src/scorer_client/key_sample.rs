//! Fetches a sample of this cluster's cached block keys from a scorer. A peer cluster estimates cache hits from
//! it.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use proto_api::v1::SampleKeysRequest;

use super::{ScoreError, Scorers};

const TIMEOUT: Duration = Duration::from_secs(10);

impl Scorers {
    /// An encoded `KeySample`. Every gateway asks the same scorer while that works, because only
    /// that scorer knows the position `after`.
    pub fn sample_keys(&self, after: u64) -> BoxFuture<'_, Result<Bytes, ScoreError>> {
        Box::pin(async move {
            let mut nodes = self.shared.pool.nodes().to_vec();
            nodes.retain(|node| node.is_available());

            // A scorer refuses if it has lost all its stores. One that has lost only some comes last.
            nodes.sort_by_cached_key(|node| node.load().is_stale);

            // A scorer of 0.6.0 sends a sparser sample without `dense`.
            let request = SampleKeysRequest { after, dense: true };

            let mut last = ScoreError::NoScorer;
            for node in nodes {
                let call = node.api.sample_keys(request, TIMEOUT);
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
        })
    }
}
