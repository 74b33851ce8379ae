//! Delays a retry while an engine may still know the request by the id that its client gave it.

use std::sync::Arc;
use std::time::Duration;

use common_openai::{ApiPath, TransferBodyBuilder, parse_body};
use pool_monitor::Engine;
use tokio::time::{Instant, sleep_until};

use super::retry_policy::Destination;
use super::{EnginePath, RetryingRequestSender};

/// SGLang notices a closed connection within 4 s, and refuses the client's `rid` until then.
const ID_TAKEN_FOR: Duration = Duration::from_millis(4_500);

impl RetryingRequestSender<'_> {
    pub(super) async fn has_request_id(&self) -> bool {
        let body = self.changes.body.as_ref().unwrap_or(&self.request.body);
        let path = ApiPath::of(self.request.path.path());

        parse_body(body, move |body| {
            TransferBodyBuilder::read(body, path).is_some_and(|bodies| bodies.has_request_id())
        })
        .await
    }

    /// The request has left the path's engines, which may not have noticed that yet.
    pub(super) fn note_taken_id(&mut self, path: &EnginePath) {
        let free_at = Instant::now() + ID_TAKEN_FOR;
        for engine in path.parts() {
            self.retry_policy.put_last(engine);
            for other in &self.routed.endpoints {
                if other != engine && may_share_engines(other, engine) {
                    self.retry_policy.put_last(other);
                }
            }
            self.id_free_at.push((Arc::clone(engine), free_at));
        }
    }

    pub(super) async fn until_id_is_free(&self, path: &EnginePath) {
        for (earlier, free_at) in &self.id_free_at {
            if path.parts().any(|part| may_share_engines(part, earlier)) {
                sleep_until(*free_at).await;
            }
        }
    }
}

/// The addresses of one peer lead to the same engines, and chained gateways may do so.
fn may_share_engines(one: &Arc<Engine>, other: &Arc<Engine>) -> bool {
    match one.cluster() {
        Some(cluster) => other.cluster() == Some(cluster),
        None => one == other || (one.is_gateway() && other.is_gateway()),
    }
}
