//! Recognizes a request that makes Ollama unload its model. That affects all clients, so it counts as
//! administration.

use common_openai::{Refused, RefusedKind, SteeringFields};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::EngineRequest;

/// The routes that read `keep_alive`.
const PATHS: [&str; 4] = [
    "/api/chat",
    "/api/embed",
    "/api/embeddings",
    "/api/generate",
];

impl Gateway {
    pub(crate) async fn refuse_unloading(&self, request: &EngineRequest) -> Result<(), Refused> {
        let path = request.path.path().trim_end_matches('/');
        if !PATHS.contains(&path) {
            return Ok(());
        }

        let headers = request.deciding_headers();
        let deadline = Instant::now() + self.settings.decision_timeout;
        let reading = SteeringFields::read(&self.decoder, &headers, &request.body, deadline);
        if Box::pin(reading).await?.unloads_model {
            let message = "this `keep_alive` unloads the model for all clients, which needs \
                           an API key with administration=true, or `gateway.administration`: \
                           leave it out";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(())
    }
}
