//! Polls a part of a task only when that part has been woken.
//!
//! One task serves a client's connection and its engine's, and hyper polls all of it several times for each
//! chunk. hyper's connections and bodies also talk through channels, which here have both ends in that task. To
//! the runtime, a task that wakes itself has yielded: it is queued, and an idle thread is woken to steal it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// After this many polls in a row, other tasks get their turn.
const POLLS_MAX: usize = 4;

/// The bits of [`WakeState::state`].
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// The waker of one operation, which nothing else may poll.
pub(crate) struct WakeFilter {
    wakes: Arc<WakeState>,
    waker: Waker,
    /// A copy of [`WakeState::task`] that is read without the lock.
    task: Waker,
    is_pending: bool,
}

struct WakeState {
    state: AtomicU8,
    task: Mutex<Waker>,
}

impl Default for WakeFilter {
    fn default() -> Self {
        let wakes = Arc::new(WakeState {
            state: AtomicU8::new(0),
            task: Mutex::new(Waker::noop().clone()),
        });
        Self {
            waker: Waker::from(Arc::clone(&wakes)),
            wakes,
            task: Waker::noop().clone(),
            is_pending: false,
        }
    }
}

impl WakeFilter {
    /// Skips a pending `operation` that has not been woken, and repeats one that wakes itself.
    pub(crate) fn poll<T>(
        &mut self,
        task: &Context<'_>,
        mut operation: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if !self.task.will_wake(task.waker()) {
            self.task.clone_from(task.waker());
            self.wakes.task.lock().clone_from(task.waker());
        }

        let state = &self.wakes.state;
        if self.is_pending && state.load(SeqCst) & WOKEN == 0 {
            return Poll::Pending;
        }

        for _ in 0..POLLS_MAX {
            state.swap(POLLING, SeqCst);
            let polled = operation(&mut Context::from_waker(&self.waker));
            let was_woken = state.swap(0, SeqCst) & WOKEN != 0;

            if polled.is_ready() || !was_woken {
                self.is_pending = polled.is_pending();
                return polled;
            }
        }

        self.waker.wake_by_ref();
        Poll::Pending
    }
}

impl Wake for WakeState {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // A wake during a poll is left to the loop that polls.
        if self.state.fetch_or(WOKEN, SeqCst) & POLLING == 0 {
            self.task.lock().wake_by_ref();
        }
    }
}

/// Awaits `future` behind a [`WakeFilter`].
pub(crate) async fn when_woken<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let mut filter = WakeFilter::default();
    poll_fn(|task| filter.poll(task, |cx| future.as_mut().poll(cx))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An operation that stays pending. Further filters stand in for its tasks.
    #[derive(Default)]
    struct Operation {
        filter: WakeFilter,
        own_wakes: usize,
        polls: usize,
    }

    impl Operation {
        fn poll_in(&mut self, task: &WakeFilter) {
            let polled = self.filter.poll(&Context::from_waker(&task.waker), |cx| {
                self.polls += 1;
                if self.polls <= self.own_wakes {
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            });
            assert!(polled.is_pending());
        }
    }

    fn is_woken(task: &WakeFilter) -> bool {
        task.wakes.state.load(SeqCst) == WOKEN
    }

    #[test]
    fn only_later_wakes_and_endless_ones_reach_the_task() {
        for (own_wakes, polls, is_queued) in [(2, 3, false), (99, POLLS_MAX, true)] {
            let task = WakeFilter::default();
            let mut operation = Operation {
                own_wakes,
                ..Operation::default()
            };

            operation.poll_in(&task);
            assert_eq!((operation.polls, is_woken(&task)), (polls, is_queued));

            operation.filter.waker.wake_by_ref();
            assert!(is_woken(&task));
        }
    }

    #[test]
    fn wake_filter_skips_polls_until_a_wake_which_goes_to_the_newest_task() {
        let [first, second] = <[WakeFilter; 2]>::default();
        let mut operation = Operation::default();

        operation.poll_in(&first);
        operation.poll_in(&second);
        assert_eq!(operation.polls, 1);

        operation.filter.waker.wake_by_ref();
        assert!(is_woken(&second) && !is_woken(&first));

        operation.poll_in(&second);
        assert_eq!(operation.polls, 2);
    }
}
