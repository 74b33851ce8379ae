//! Support for running beside ingestors of 0.1.0 (Raft 4), and for settings written for them.

use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Map, Value};

use crate::settings::IngestSettings;

/// Those ingestors ask their `ingest.peers` which engines to leave alone. An empty answer makes them
/// hear all.
pub fn claims_route() -> Router {
    let no_claims = || async { Json(Map::<String, Value>::new()) };
    Router::new().route("/v1/ingest/claims", get(no_claims))
}

impl IngestSettings {
    /// A note on the settings that are set but have no effect.
    #[must_use]
    pub fn note(&self) -> Option<&'static str> {
        let note = "without effect, leave out: ingest.peers, ingest.peer_name. Ingestors divide the \
                    engines through their store";
        (!self.peers.is_empty() || self.peer_name.is_some()).then_some(note)
    }
}
