//! One line and one count per request, when it is over. Never a body, a query or a key.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use common_openai::{ApiPath, End, RefusedKind, ResponseFault, Usage, truncated};
use common_server::metrics::{Counter, Gauge, Registry};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tokio::time::Instant;
use tracing::Span;

use crate::admit::api_keys::{AdmittedKeyHandle, KeyOwner, KeyStats};
use crate::early_head::EarlyResponseHeadSlot;
use crate::request::REQUEST_ID;

#[derive(Debug)]
pub struct GatewayStats {
    open: Gauge,
    answers: [Counter; 5],
    clients_left: Counter,
    broken_off: Counter,
    pub sent_elsewhere: Counter,
    pub(crate) not_transferred: Counter,
    has_drain_timed_out: AtomicBool,
    pub registry: Arc<Registry>,
}

impl Default for GatewayStats {
    fn default() -> Self {
        let mut all = Registry::default();
        Self {
            open: all.declare("kvatlas_gateway_requests_open", "Requests in flight"),
            answers: all.declare_each(
                "kvatlas_gateway_answers",
                "Responses, by status",
                ("status", ["1xx", "2xx", "3xx", "4xx", "5xx"]),
            ),
            clients_left: all.declare(
                "kvatlas_gateway_clients_left",
                "Requests whose client left before the end",
            ),
            broken_off: all.declare(
                "kvatlas_gateway_broken_off",
                "Responses that an engine broke off, or ended with an error event or silence",
            ),
            sent_elsewhere: all.declare(
                "kvatlas_gateway_sent_elsewhere",
                "Retries at another engine because the first was unreachable, failed or was busy",
            ),
            not_transferred: all.declare(
                "kvatlas_gateway_not_transferred",
                "Requests that went without the prefill engine or the P2P source that was picked \
                 for them",
            ),
            has_drain_timed_out: AtomicBool::new(false),
            registry: all.into(),
        }
    }
}

impl GatewayStats {
    /// The requests that are still open end with the process, and not because their clients have left.
    pub(crate) fn note_drain_timeout(&self) {
        self.has_drain_timed_out.store(true, Relaxed);
    }
}

/// One request's access log line, written on drop.
pub(crate) struct AccessLine {
    request_id: HeaderValue,
    client: SocketAddr,
    pub(crate) owner: Option<Arc<KeyOwner>>,
    pub(crate) key: Option<AdmittedKeyHandle>,
    method: Method,
    path: String,
    began: Instant,
    pub(crate) engine: Option<SocketAddr>,
    /// `None` if the client left before the response.
    status: Option<StatusCode>,
    time_to_head: Option<Duration>,
    pub(crate) early_head: EarlyResponseHeadSlot,
    pub(crate) bytes: u64,
    pub(crate) end: End,
    /// Another router's query about this cluster. It is logged and counted only if it fails.
    pub(crate) is_poll: bool,
    /// The client's host was refused. Access control logs that, once a minute.
    pub(crate) is_of_stranger: bool,
    /// Lasts until the end of the response.
    pub(crate) span: Span,
    stats: Arc<GatewayStats>,
}

impl AccessLine {
    /// Copies its arguments: a slice of the request's head would keep the whole read buffer alive
    /// until the response ends.
    pub(crate) fn new(
        client: SocketAddr,
        method: &Method,
        path: &str,
        request_id: &HeaderValue,
        early_head: EarlyResponseHeadSlot,
        stats: &Arc<GatewayStats>,
    ) -> Self {
        stats.open.inc();
        let copied = HeaderValue::from_bytes(request_id.as_bytes());
        Self {
            request_id: copied.unwrap_or_else(|_| request_id.clone()),
            client,
            owner: None,
            key: None,
            method: method.clone(),
            path: truncated(path).to_owned(),
            began: Instant::now(),
            engine: None,
            status: None,
            time_to_head: None,
            early_head,
            bytes: 0,
            end: End::Cancelled,
            is_poll: false,
            is_of_stranger: false,
            span: Span::none(),
            stats: Arc::clone(stats),
        }
    }

    /// Notes the head of the response, and adds the request's id to it unless it has one.
    pub(crate) fn answered(&mut self, status: StatusCode, headers: &mut HeaderMap) {
        let id = headers.entry(REQUEST_ID);
        id.or_insert_with(|| self.request_id.clone());
        self.status = Some(status);
        self.time_to_head = Some(self.began.elapsed());
    }

    pub(crate) fn request_id(&self) -> &str {
        self.request_id.to_str().unwrap_or_default()
    }

    pub(crate) fn api(&self) -> ApiPath {
        ApiPath::of(&self.path)
    }

    pub(crate) fn is_key_revoked(&self) -> bool {
        self.key.as_ref().is_some_and(AdmittedKeyHandle::is_revoked)
    }

    pub(crate) fn used(&self, usage: Option<Usage>) {
        if let Some((stats, usage)) = self.key_stats().zip(usage) {
            stats.prompt_tokens.inc_by(usage.prompt_tokens);
            stats.cached_tokens.inc_by(usage.cached_tokens.unwrap_or(0));
            stats.completion_tokens.inc_by(usage.completion_tokens);
        }
    }

    fn key_stats(&self) -> Option<&KeyStats> {
        self.owner.as_ref()?.stats.as_deref()
    }

    /// A client that has got an early head has got status 200, however the attempts have ended.
    fn note_early_head(&mut self) {
        let Some(sent_at) = self.early_head.sent_at() else {
            return;
        };

        self.status = Some(StatusCode::OK);
        self.time_to_head = Some(sent_at - self.began);
        self.engine = self.engine.or_else(|| self.early_head.engine());
        if self.end == End::refused(RefusedKind::EngineFailed) {
            self.end = End::Failed(ResponseFault::BrokenOff);
        }
    }

    fn count(&self) {
        let status = self
            .status
            .map(|status| self.end.counted_status(status.as_u16()));

        // A status has three digits, and the first counter is for 1xx.
        if let Some(status) = status
            && let Some(answers) = self.stats.answers.get(usize::from(status / 100) - 1)
        {
            answers.inc();
        }

        if let Some(of_key) = self.key_stats() {
            of_key.requests.inc();
            if status.is_some_and(|status| status >= 400) {
                of_key.errors.inc();
            }
        }

        let counter = match self.end {
            End::Complete
            | End::Failed(ResponseFault::Refused(_) | ResponseFault::Error(..500)) => return,
            End::Failed(_) => &self.stats.broken_off,
            End::Cancelled => &self.stats.clients_left,
        };
        counter.inc();
    }
}

impl Drop for AccessLine {
    fn drop(&mut self) {
        self.stats.open.dec();
        if self.is_poll && self.status == Some(StatusCode::OK) {
            return;
        }

        if self.end == End::Cancelled && self.stats.has_drain_timed_out.load(Relaxed) {
            self.end = End::refused(RefusedKind::Unavailable);
        }
        self.note_early_head();
        self.count();
        if self.is_of_stranger {
            return;
        }

        let status = self.status.map(|status| status.as_u16());
        let counted_status = status.map(|status| self.end.counted_status(status));
        tracing::info!(
            "x-request-id" = self.request_id.to_str().ok().map(truncated),
            client = %self.client,
            key = self.owner.as_ref().and_then(|owner| owner.attributes.name()),
            method = self.method.as_str(),
            path = self.path,
            status,
            counted_as = counted_status.filter(|_| counted_status != status),
            engine = self.engine.map(tracing::field::display),
            head_ms = self.time_to_head.map(millis),
            total_ms = millis(self.began.elapsed()),
            bytes = self.bytes,
            end = end_label(self.end),
            "request"
        );
    }
}

fn end_label(end: End) -> &'static str {
    match end {
        End::Complete => "complete",
        End::Cancelled => "client left",
        End::Failed(ResponseFault::Error(_)) => "error event",
        End::Failed(ResponseFault::BrokenOff | ResponseFault::Silent) => "engine broke off",
        End::Failed(ResponseFault::Refused(kind)) => kind.label(),
    }
}

/// Milliseconds with two decimals.
fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e5).round() / 1e2
}
