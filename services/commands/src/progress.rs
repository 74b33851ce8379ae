//! A progress line on standard error, for steps that take longer than two seconds.

use std::io::{IsTerminal, stderr};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const SHOWN_AFTER: Duration = Duration::from_secs(2);

const TICK: Duration = Duration::from_secs(1);

const ERASE_LINE: &str = "\r\x1b[K";

/// Shown until it is dropped. Drop it before anything else is printed.
pub struct ProgressLine {
    /// The thread that prints the line. It ends when the sender is dropped.
    printer: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl ProgressLine {
    /// `what` describes the step, such as `asking http://127.0.0.1:8090`. On a terminal the elapsed
    /// time is shown too.
    pub fn of(what: impl Into<String>) -> Self {
        let what = what.into();
        let (end, ended) = sync_channel(0);
        let thread = std::thread::spawn(move || print_until(&ended, &what));
        Self {
            printer: Some((end, thread)),
        }
    }
}

#[expect(clippy::print_stderr, reason = "progress is shown to the user")]
fn print_until(ended: &Receiver<()>, what: &str) {
    let started_at = Instant::now();
    let ends_within = |time| ended.recv_timeout(time) != Err(RecvTimeoutError::Timeout);
    if ends_within(SHOWN_AFTER) {
        return;
    }

    if !stderr().is_terminal() {
        eprintln!("kvatlas: {what}");
        return;
    }

    loop {
        eprint!(
            "{ERASE_LINE}kvatlas: {what}, {} s",
            started_at.elapsed().as_secs()
        );
        if ends_within(TICK) {
            break;
        }
    }
    eprint!("{ERASE_LINE}");
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.printer.take() {
            drop(end);
            // The thread only prints, so its result does not matter.
            let _ = thread.join();
        }
    }
}
