//! Each failed call is counted once.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use common_server::failed_calls::{CallFailure, CallKind, FailedCallCounters, note_counted};
use parking_lot::Mutex;
use tokio::time::timeout;

fn counting_picks() -> (FailedCallCounters, Arc<Mutex<Vec<u16>>>) {
    let calls = FailedCallCounters::default();
    let statuses = Arc::<Mutex<Vec<u16>>>::default();
    let counted = Arc::clone(&statuses);
    calls.register("/pick", CallKind::Pick, move |call| {
        counted.lock().push(call.status)
    });
    (calls, statuses)
}

fn request(path: &str) -> Request<()> {
    Request::post(path).body(()).unwrap()
}

fn failure_in(status: &u16) -> Option<CallFailure> {
    (*status >= 400).then(|| (*status, String::new()))
}

#[tokio::test]
async fn failed_call_is_counted_unless_its_own_handler_has_counted_it() {
    let (calls, statuses) = counting_picks();

    for (path, counted, status) in [
        ("/pick", None, 200),
        ("/pick", None, 401),
        ("/pick", Some(CallKind::Pick), 429),
        ("/pick", Some(CallKind::Score), 500),
        ("/other", None, 503),
    ] {
        let call = async {
            counted.into_iter().for_each(note_counted);
            status
        };
        calls
            .watch(&request(path), None)
            .run(call, failure_in)
            .await;
    }

    assert_eq!(*statuses.lock(), [401, 500]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_counts_as_504_or_as_499_if_long_before_its_deadline() {
    let (calls, statuses) = counting_picks();
    let second = Duration::from_secs(1);

    for deadline in [None, Some(second), Some(2 * second)] {
        let call = calls
            .watch(&request("/pick"), deadline)
            .run(pending(), failure_in);
        timeout(second, call).await.unwrap_err();
    }

    assert_eq!(*statuses.lock(), [504, 504, 499]);
}
