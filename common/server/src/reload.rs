//! When a process reads its files again: periodically, and at once on SIGHUP.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// How often certificate files are read again.
pub const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(10);

static HANGUPS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Makes every [`ReloadTimer`] due on SIGHUP, which would otherwise end the process. Call it once,
/// inside a tokio runtime.
pub fn reload_on_hangup() -> io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!(signal = "SIGHUP", "reloading files");
            HANGUPS.send_replace(());
        }
    });
    Ok(())
}

#[derive(Debug)]
pub struct ReloadTimer {
    interval: Duration,
    due_at: Instant,
    hangups: watch::Receiver<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadTrigger {
    Interval,
    Hangup,
}

impl ReloadTimer {
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            due_at: Instant::now() + interval,
            hangups: HANGUPS.subscribe(),
        }
    }

    /// Cancel safe. A signal between two calls is not lost.
    pub async fn due(&mut self) -> ReloadTrigger {
        let trigger = tokio::select! {
            biased;
            Ok(()) = self.hangups.changed() => ReloadTrigger::Hangup,
            () = sleep_until(self.due_at) => ReloadTrigger::Interval,
        };
        self.due_at = Instant::now() + self.interval;
        trigger
    }
}
