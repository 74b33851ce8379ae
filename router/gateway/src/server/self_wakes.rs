//! Polls a future again at once if it wakes itself.
//!
//! hyper's connections and bodies talk through channels, which here have both ends in one task. To the
//! runtime, a task that wakes itself has yielded: it is queued, and an idle thread is woken to steal it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// After this many polls in a row, other tasks get their turn.
const POLLS_MAX: usize = 4;

/// The bits of [`Wakes::state`].
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct Wakes {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        // A wake during a poll is left to the loop that polls.
        if self.state.fetch_or(WOKEN, SeqCst) & POLLING == 0 {
            self.task.wake();
        }
    }
}

pub(crate) async fn without_self_wakes<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let wakes = Arc::<Wakes>::default();
    let waker = Waker::from(Arc::clone(&wakes));

    poll_fn(|task| {
        wakes.task.register(task.waker());

        for _ in 0..POLLS_MAX {
            wakes.state.swap(POLLING, SeqCst);
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            let was_woken = wakes.state.swap(0, SeqCst) & WOKEN != 0;
            if polled.is_ready() || !was_woken {
                return polled;
            }
        }

        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn only_later_wakes_and_endless_ones_reach_the_task() {
        for (own_wakes, polls_seen, is_queued) in [(2, 3, false), (99, POLLS_MAX, true)] {
            let task = Arc::<Wakes>::default();
            let mut polls = 0;
            let mut kept = None;
            let is_woken = || task.state.load(SeqCst) == WOKEN;
            {
                let inner = pin!(poll_fn(|cx| {
                    polls += 1;
                    if polls <= own_wakes {
                        cx.waker().wake_by_ref();
                    }
                    kept = Some(cx.waker().clone());
                    Poll::<()>::Pending
                }));
                let waker = Waker::from(Arc::clone(&task));
                let polled = pin!(without_self_wakes(inner)).poll(&mut Context::from_waker(&waker));
                assert!(polled.is_pending());
            }
            assert_eq!((polls, is_woken()), (polls_seen, is_queued));
            kept.expect("polled").wake();
            assert!(is_woken());
        }
    }
}
