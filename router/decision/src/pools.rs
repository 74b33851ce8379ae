//! Decisions within one of several pools. All pools share scorers, requests in flight and the queue
//! of flow control.

use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use async_trait::async_trait;
use common_server::telemetry::{SPANS, adopt_parent};
use proto_api::v1;
use tracing::{Instrument, info_span};

use crate::{Decide, Decider, RouteRequest, Routed};
use router_openai::{Refused, RefusedKind, truncated};

struct PoolDecider {
    decider: Arc<Decider>,
    pool: usize,
}

impl Decider {
    /// Decides among the engines and by the rules of one of `PoolView::pools`. Where there is only
    /// one pool, that is the same as `self`.
    pub fn for_pool(self: &Arc<Self>, pool: usize) -> Arc<dyn Decide> {
        let decider = Arc::clone(self);
        Arc::new(PoolDecider { decider, pool })
    }

    /// `pool`: one of several, or all engines.
    async fn decide_in(&self, pool: Option<usize>, route: RouteRequest) -> Result<Routed, Refused> {
        let span = info_span!(target: SPANS, "pick");
        adopt_parent(&span, |name| route.headers.get(name));
        let (id, arrived) = (truncated(&route.request_id).to_owned(), route.arrived);
        let mut model = String::new();
        let routed = self.route(pool, route, &mut model).instrument(span).await;
        routed.inspect_err(|refused| self.report_refusal(id, model, arrived, refused.kind))
    }

    fn report_refusal(
        &self,
        request_id: String,
        model: String,
        arrived: Instant,
        kind: RefusedKind,
    ) {
        // These answer a question, and the request itself follows.
        if matches!(kind, RefusedKind::Reserved | RefusedKind::NotCached) {
            return;
        }
        self.scorers.report(|| v1::Decision {
            request_id,
            decided_at_ms: UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64),
            model,
            reason: "refused".to_owned(),
            result: Some(v1::DecisionResult {
                status: Some(kind.status().into()),
                complete: true,
                duration_us: Some(arrived.elapsed().as_micros() as u64),
                refusal: Some(kind.label().to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        });
    }
}

#[async_trait]
impl Decide for Decider {
    async fn decide(&self, route: RouteRequest) -> Result<Routed, Refused> {
        self.decide_in(None, route).await
    }

    fn refused(&self, request_id: &str, kind: RefusedKind) {
        let id = truncated(request_id).to_owned();
        self.report_refusal(id, String::new(), Instant::now(), kind);
    }

    async fn sample_keys(&self, after: u64) -> Result<bytes::Bytes, crate::ScoreError> {
        self.scorers.sample_keys(after).await
    }
}

#[async_trait]
impl Decide for PoolDecider {
    async fn decide(&self, route: RouteRequest) -> Result<Routed, Refused> {
        self.decider.decide_in(Some(self.pool), route).await
    }

    fn refused(&self, request_id: &str, kind: RefusedKind) {
        self.decider.refused(request_id, kind);
    }
}
