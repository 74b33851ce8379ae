//! Decides how soon mimalloc returns freed memory to the system.

use std::ffi::{c_int, c_long};
use std::sync::Arc;
use std::time::Duration;

use mimalloc::sys::{
    mi_option_arena_purge_min_size, mi_option_arena_purge_mult, mi_option_purge_delay,
};
use scorer_prompt::ModelLibrary;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long after the last hit in the token cache further turns are expected.
const EXPECTED_FOR: Duration = Duration::from_secs(30);

/// The values of `mi_option_purge_delay`.
const DEFAULT_DELAY_MS: c_long = 1_000;
const LONG_DELAY_MS: c_long = 15_000;

const PAGE_KIB: c_long = 4;

// SAFETY: these functions check the option's number. Each option of this file is one atomic word, which
// mimalloc reads anew for each purge, and each of their values is valid at any time.
#[expect(
    unsafe_code,
    reason = "the allocator's crate has no safe functions for its options"
)]
unsafe extern "C" {
    safe fn mi_option_get(option: c_int) -> c_long;
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_option_set_default(option: c_int, value: c_long);
}

/// By default mimalloc waits for four times its purge delay, and returns only whole huge pages. That costs a
/// small process a tenth more memory. mimalloc's environment variables take precedence over this.
pub(super) fn return_promptly() {
    mi_option_set_default(mi_option_arena_purge_mult, 1);
    mi_option_set_default(mi_option_arena_purge_min_size, PAGE_KIB);
}

/// mimalloc looks at its delay only when it frees a page, which an idle process never does. Runs for ever.
pub(super) async fn return_while_idle() {
    loop {
        sleep(CHECK_INTERVAL).await;
        mimalloc::collect(false);
    }
}

/// Lets a conversation's turns reuse each other's large buffers.
///
/// A long turn takes megabytes for its body, its text and its tokens, most of them inside libraries. Freed
/// memory is returned after a second, and faulting it in again is a third of the turn's cost. The more scorers
/// share the turns, the more often that happens. Without conversations the short delay stays, so that loading
/// an index leaves nothing behind.
///
/// Runs for ever, unless `MIMALLOC_PURGE_DELAY` has changed the delay.
pub(super) async fn keep_during_conversations(library: Arc<ModelLibrary>) {
    if mi_option_get(mi_option_purge_delay) != DEFAULT_DELAY_MS {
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
        mi_option_set(mi_option_purge_delay, delay_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mimalloc_returns_freed_memory_after_the_default_delay() {
        return_promptly();

        let factor = mi_option_get(mi_option_arena_purge_mult);
        assert_eq!(
            mi_option_get(mi_option_purge_delay) * factor,
            DEFAULT_DELAY_MS
        );
    }
}
