//! A progress line on standard error, for steps that take longer than two seconds.

use std::io::{IsTerminal, stderr};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const SHOWN_AFTER: Duration = Duration::from_secs(2);

const TICK: Duration = Duration::from_secs(1);

/// Shown until it is dropped. Drop it before anything else is printed.
pub(crate) struct Progress(Option<(SyncSender<()>, JoinHandle<()>)>);

impl Progress {
    /// `what` describes the step, such as `asking http://127.0.0.1:8090`. On a terminal the elapsed
    /// time is shown too.
    #[expect(clippy::print_stderr, reason = "erases the progress line")]
    pub(crate) fn of(what: impl Into<String>) -> Self {
        let (end, ended) = sync_channel(0);
        let (what, began) = (what.into(), Instant::now());
        let mut wait = SHOWN_AFTER;
        let shown = std::thread::spawn(move || {
            while let Err(RecvTimeoutError::Timeout) = ended.recv_timeout(wait) {
                show(&what, began.elapsed(), wait == SHOWN_AFTER);
                wait = TICK;
            }
            if wait == TICK && stderr().is_terminal() {
                eprint!("\r\x1b[K");
            }
        });
        Self(Some((end, shown)))
    }
}

#[expect(clippy::print_stderr, reason = "progress is shown to the user")]
fn show(what: &str, elapsed: Duration, is_first: bool) {
    if stderr().is_terminal() {
        eprint!("\r\x1b[Kkvatlas: {what}, {} s", elapsed.as_secs());
    } else if is_first {
        eprintln!("kvatlas: {what}");
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((end, shown)) = self.0.take() {
            drop(end);
            // The thread only prints, so its result does not matter.
            let _ = shown.join();
        }
    }
}
