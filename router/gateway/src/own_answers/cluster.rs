//! What the gateway tells peers and other routers about its cluster: the load, and a sample of the
//! block keys.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use common_openai::{Refused, RefusedKind};
use http::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::typed;
use crate::admit::key_line::KeyAttributes;
use crate::admit::path::Route;
use crate::gateway::Gateway;

/// Samples of keys that are fetched at a time, and large ones that are sent. One has up to 24 MiB.
const SAMPLES_MAX: usize = 16;

/// The changes of a few seconds. They pass even while stuck readers keep large samples.
const SMALL_SAMPLE_BYTES: usize = 1 << 20;

pub(crate) struct KeySamplePermits {
    fetched: Arc<Semaphore>,
    sent: Arc<Semaphore>,
}

impl Default for KeySamplePermits {
    fn default() -> Self {
        Self {
            fetched: Arc::new(Semaphore::new(SAMPLES_MAX)),
            sent: Arc::new(Semaphore::new(SAMPLES_MAX)),
        }
    }
}

/// Keeps its permit until its last byte is written.
struct KeySampleBody {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for KeySampleBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Gateway {
    /// The answer for a route that [describes the cluster](Route::describes_cluster).
    pub(crate) async fn describe_cluster(
        &self,
        route: &Route,
        query: &str,
        key: Option<&KeyAttributes>,
    ) -> Result<Response<Bytes>, Refused> {
        if *route == Route::Keys {
            self.check_may_sample(key)?;
            return self.key_sample(query).await;
        }

        let mut load = self.engines.cluster_load(&self.decide.picker_load());
        if let Some(allowed) = key.and_then(|key| key.models.as_ref()) {
            load.models.retain(|model, _| allowed.has(model));
        }

        if *route == Route::Metrics {
            let mean = match parameter(query, "model") {
                Some(model) => load.models.get(&*model).copied().unwrap_or_default(),
                None => load.all,
            };
            return Ok(typed(mean.as_metrics().into(), "text/plain; version=0.0.4"));
        }

        if !(self.ready)() {
            let message = "this gateway is starting or stopping";
            return Err(Refused::new(RefusedKind::Unavailable, message));
        }

        // A peer that knows the models' names gets the load without them.
        let known_names = parameter(query, "names").and_then(|hash| hash.parse().ok());
        if known_names == Some(load.names_hash()) {
            load.shorten();
        }
        let load = serde_json::to_vec(&load).unwrap_or_default();
        Ok(typed(load.into(), "application/json"))
    }

    fn check_may_sample(&self, key: Option<&KeyAttributes>) -> Result<(), Refused> {
        if self.keys.are_required() {
            if !key.is_some_and(|key| key.is_peer) {
                let message =
                    "only an API key with the attribute peer=NAME gets the sample of block keys";
                return Err(Refused::new(RefusedKind::Forbidden, message));
            }
        } else if self.engines.region().is_none() && self.engines.current().peers.is_empty() {
            let message = "a gateway without API keys serves its sample of block keys only if it \
                 has peers or a region";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(())
    }

    async fn key_sample(&self, query: &str) -> Result<Response<Bytes>, Refused> {
        let after = parameter(query, "after").and_then(|after| after.parse().ok());

        let _fetching = sample_permit(&self.samples.fetched)?;
        let mut sample = match self.decide.sample_keys(after.unwrap_or(0)).await {
            Ok(sample) => sample,
            Err(error) => return Err(Refused::new(RefusedKind::Unavailable, error.to_string())),
        };

        if sample.len() > SMALL_SAMPLE_BYTES {
            sample = Bytes::from_owner(KeySampleBody {
                bytes: sample,
                _permit: sample_permit(&self.samples.sent)?,
            });
        }
        Ok(typed(sample, "application/x-protobuf"))
    }
}

fn parameter<'a>(query: &'a str, wanted: &str) -> Option<Cow<'a, str>> {
    let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == wanted)?;
    Some(value)
}

fn sample_permit(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refused> {
    Arc::clone(permits).try_acquire_owned().map_err(|_| {
        let message = format!("{SAMPLES_MAX} samples of block keys are being sent: try again");
        Refused::new(RefusedKind::Crowded, message)
    })
}
