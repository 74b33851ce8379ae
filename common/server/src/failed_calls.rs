//! Counts the calls that fail outside their handlers.
//!
//! A handler counts the results that it makes. But a call may be refused by access control, be
//! unreadable, or be dropped at its deadline. So the outermost layer of each port watches the calls,
//! and counts every failure for which no handler has called [`note_counted`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{self, Extensions, HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::http::FailureReason;
use crate::listener::ConnectionPeerIdentity;

/// Marks the queries of KVAtlas's own pickers.
pub const PICKER_HEADER: &str = "x-kvatlas-picker";

/// The HTTP status of a call that its caller has withdrawn before its deadline.
pub const CANCELLED: u16 = 499;

/// A call that is dropped after this share of its timeout has missed its deadline. The caller's
/// clock starts before the server's.
const DEADLINE_SHARE: f64 = 0.8;

/// Calls that share their counters. A `Pick` can make a `Score` in its own task, so a handler says
/// which of them it has counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    Score,
    Route,
    Pick,
}

/// Where a call comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOrigin {
    pub address: Option<IpAddr>,
    /// A picker asks about every request, also for unknown models, and routes without an answer.
    pub is_picker: bool,
}

impl CallOrigin {
    pub const OWN_PICKER: Self = Self {
        address: None,
        is_picker: true,
    };

    #[must_use]
    pub fn of(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let connection = extensions.get::<ConnectionPeerIdentity>();
        let address = connection.and_then(ConnectionPeerIdentity::address);
        Self {
            address: address.map(|address| address.ip().to_canonical()),
            is_picker: headers.contains_key(PICKER_HEADER),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct FailedCall<'a> {
    /// An HTTP status, also for gRPC.
    pub status: u16,
    /// Has neither a prompt nor a credential.
    pub reason: &'a str,
    pub origin: CallOrigin,
    pub elapsed: Duration,
}

/// The HTTP status that a failed call's response stands for, and the reason.
pub type CallFailure = (u16, String);

tokio::task_local! {
    /// The current call, until its handler has counted it.
    static UNCOUNTED: Cell<Option<CallKind>>;
}

/// Says that the current task's call has been counted. Does nothing outside a watched call.
pub fn note_counted(kind: CallKind) {
    let _ = UNCOUNTED.try_with(|call| {
        if call.get() == Some(kind) {
            call.set(None);
        }
    });
}

/// The counters of a process, by the paths of their calls. Clones share them.
#[derive(Clone, Default)]
pub struct FailedCallCounters(Arc<RwLock<BTreeMap<&'static str, MethodFailureCounter>>>);

#[derive(Clone)]
struct MethodFailureCounter {
    kind: CallKind,
    count: Arc<dyn Fn(FailedCall<'_>) + Send + Sync>,
}

impl FailedCallCounters {
    pub fn register(
        &self,
        path: &'static str,
        kind: CallKind,
        count: impl Fn(FailedCall<'_>) + Send + Sync + 'static,
    ) {
        let count = Arc::new(count);
        self.0
            .write()
            .insert(path, MethodFailureCounter { kind, count });
    }

    /// `timeout` is the caller's. A caller that states none and leaves counts as timed out.
    #[must_use]
    pub fn watch<B>(
        &self,
        request: &http::Request<B>,
        timeout: Option<Duration>,
    ) -> CallFailureGuard {
        CallFailureGuard {
            counter: self.0.read().get(request.uri().path()).cloned(),
            origin: CallOrigin::of(request.headers(), request.extensions()),
            began: Instant::now(),
            timeout: timeout.unwrap_or_default(),
        }
    }
}

/// A call in progress. Dropping it before its response counts as a failure.
pub struct CallFailureGuard {
    /// `None` if there is nothing to count.
    counter: Option<MethodFailureCounter>,
    origin: CallOrigin,
    began: Instant,
    timeout: Duration,
}

impl CallFailureGuard {
    pub async fn run<R>(
        mut self,
        call: impl Future<Output = R>,
        failure_in: fn(&R) -> Option<CallFailure>,
    ) -> R {
        let kind = self.counter.as_ref().map(|counter| counter.kind);
        let answering = async { (call.await, UNCOUNTED.with(Cell::get)) };
        let (response, uncounted) = UNCOUNTED.scope(Cell::new(kind), answering).await;

        if uncounted.is_some()
            && let Some((status, reason)) = failure_in(&response)
        {
            self.count(status, &reason);
        }
        self.counter = None;
        response
    }

    fn count(&self, status: u16, reason: &str) {
        if let Some(counter) = &self.counter {
            (counter.count)(FailedCall {
                status,
                reason,
                origin: self.origin,
                elapsed: self.began.elapsed(),
            });
        }
    }
}

impl Drop for CallFailureGuard {
    fn drop(&mut self) {
        if self.counter.is_none() {
            return;
        }

        let status = if self.began.elapsed() >= self.timeout.mul_f64(DEADLINE_SHARE) {
            StatusCode::GATEWAY_TIMEOUT.as_u16()
        } else {
            CANCELLED
        };
        self.count(status, "the caller left before the answer");
    }
}

/// The middleware of an HTTP port.
pub async fn count_failed_http(
    State(calls): State<FailedCallCounters>,
    request: Request,
    next: Next,
) -> Response {
    let call = calls.watch(&request, None);
    call.run(next.run(request), http_failure).await
}

fn http_failure(response: &Response) -> Option<CallFailure> {
    let status = response.status().as_u16();
    let reason = FailureReason::of(response.extensions()).unwrap_or_default();
    (status >= 400).then(|| (status, reason.to_owned()))
}
