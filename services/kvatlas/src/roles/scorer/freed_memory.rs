//! Lets a conversation's turns reuse each other's large buffers.
//!
//! A long turn takes megabytes for its body, its text and its tokens, most of them inside libraries. mimalloc
//! returns freed memory to the system after a second, and faulting it in again is a third of the turn's cost.
//! The more scorers share the turns, the more often that happens. Without conversations the short delay
//! stays, so that loading an index leaves nothing behind.

use std::ffi::{c_int, c_long};
use std::sync::Arc;
use std::time::Duration;

use scorer_prompt::ModelLibrary;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long after the last hit in the token cache further turns are expected.
const EXPECTED_FOR: Duration = Duration::from_secs(30);

/// `mi_option_purge_delay`, and its values.
const PURGE_DELAY: c_int = 15;
const DEFAULT_DELAY_MS: c_long = 1_000;
const LONG_DELAY_MS: c_long = 15_000;

// SAFETY: both functions check the option's number. This option is one aligned word, which mimalloc reads
// anew for each purge, and either value is valid at any time.
#[expect(
    unsafe_code,
    reason = "the allocator's crate does not export its options"
)]
unsafe extern "C" {
    safe fn mi_option_get(option: c_int) -> c_long;
    safe fn mi_option_set(option: c_int, value: c_long);
}

/// Runs for ever, unless `MIMALLOC_PURGE_DELAY` has changed the delay.
pub(super) async fn keep_during_conversations(library: Arc<ModelLibrary>) {
    if mi_option_get(PURGE_DELAY) != DEFAULT_DELAY_MS {
        return;
    }

    let mut known_hits = 0;
    let mut expected_until = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;

        let now = Instant::now();
        let hits = library.token_cache_stats().hits;
        if hits > known_hits {
            known_hits = hits;
            expected_until = now + EXPECTED_FOR;
        }

        let delay_ms = if now < expected_until {
            LONG_DELAY_MS
        } else {
            DEFAULT_DELAY_MS
        };
        mi_option_set(PURGE_DELAY, delay_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mimalloc_purge_delay_option_has_the_expected_number() {
        assert_eq!(mi_option_get(PURGE_DELAY), DEFAULT_DELAY_MS);
    }
}
