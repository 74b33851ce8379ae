//! Helpers for the tests of any crate. Every crate is rebuilt when this file changes.

use std::time::Duration;

/// Polls until the condition holds. Panics with `what` after a minute of tokio's clock.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    const LIMIT: Duration = Duration::from_secs(60);
    const PAUSE: Duration = Duration::from_millis(5);

    let polling = async {
        while !holds() {
            tokio::time::sleep(PAUSE).await;
        }
    };
    let result = tokio::time::timeout(LIMIT, polling).await;
    assert!(result.is_ok(), "{what}: not within {LIMIT:?}");
}
