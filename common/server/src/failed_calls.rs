//! Counts the calls that fail outside their handlers.
//!
//! A handler counts the results that it makes. But a call may be refused by access control, be
//! unreadable, or be dropped at its deadline. So the outermost layer of each port watches the calls,
//! and counts every failure for which no handler has called [`note_counted`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::RwLock;
use tokio::time::Instant;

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
    count: Arc<dyn Fn(u16, Duration) + Send + Sync>,
}

impl FailedCallCounters {
    /// `count` gets a failure's HTTP status, also for gRPC, and the call's duration.
    pub fn register(
        &self,
        path: &'static str,
        kind: CallKind,
        count: impl Fn(u16, Duration) + Send + Sync + 'static,
    ) {
        let count = Arc::new(count);
        self.0
            .write()
            .insert(path, MethodFailureCounter { kind, count });
    }

    /// `timeout` is the caller's. A caller that states none and leaves counts as timed out.
    #[must_use]
    pub fn watch(&self, path: &str, timeout: Option<Duration>) -> CallFailureGuard {
        CallFailureGuard {
            counter: self.0.read().get(path).cloned(),
            began: Instant::now(),
            timeout: timeout.unwrap_or_default(),
        }
    }
}

/// A call in progress. Dropping it before its response counts as a failure.
pub struct CallFailureGuard {
    /// `None` if there is nothing to count.
    counter: Option<MethodFailureCounter>,
    began: Instant,
    timeout: Duration,
}

impl CallFailureGuard {
    /// `status_of` gives the HTTP status that a response stands for.
    pub async fn run<R>(mut self, call: impl Future<Output = R>, status_of: fn(&R) -> u16) -> R {
        let kind = self.counter.as_ref().map(|counter| counter.kind);
        let answering = async { (call.await, UNCOUNTED.with(Cell::get)) };
        let (response, uncounted) = UNCOUNTED.scope(Cell::new(kind), answering).await;

        if let Some(counter) = self.counter.take()
            && uncounted.is_some()
            && let status @ 400.. = status_of(&response)
        {
            (counter.count)(status, self.began.elapsed());
        }
        response
    }
}

impl Drop for CallFailureGuard {
    fn drop(&mut self) {
        let Some(counter) = &self.counter else {
            return;
        };

        let elapsed = self.began.elapsed();
        let status = if elapsed >= self.timeout.mul_f64(DEADLINE_SHARE) {
            StatusCode::GATEWAY_TIMEOUT.as_u16()
        } else {
            CANCELLED
        };
        (counter.count)(status, elapsed);
    }
}

/// The middleware of an HTTP port.
pub async fn count_failed_http(
    State(calls): State<FailedCallCounters>,
    request: Request,
    next: Next,
) -> Response {
    let call = calls.watch(request.uri().path(), None);
    let status_of = |response: &Response| response.status().as_u16();
    call.run(next.run(request), status_of).await
}
