//! Signs of life from an engine, which may be idle for hours.
//!
//! An engine's socket answers a heartbeat behind the messages that it has written before. So the
//! answer shows that those have arrived, also through a proxy, and the connection can outlast a
//! silence. Where ZMTP has no heartbeats, an open connection is the only sign, and TCP's keep-alive ends it.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::Received;

/// `04 PING | time to live (2)`. With 0 the engine sets no timer of its own.
pub(super) const PING: &[u8] = b"\x04PING\0\0";
pub(super) const PONG: &[u8] = b"\x04PONG";

const INTERVAL: Duration = Duration::from_secs(1);

/// A connection whose heartbeat goes unanswered for this long is closed. Until then it may resume
/// without a loss, which matters where no replay exists.
const SILENCE_MAX: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) enum Incoming {
    Message(Received),
    /// All that the engine had sent at this time has been returned.
    Alive(Instant),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Beat {
    Nothing,
    Ping,
    GiveUp(Duration),
}

#[derive(Debug)]
pub(crate) struct Heartbeat {
    ticks: Interval,
    /// When the heartbeat that has no answer yet was sent.
    sent_at: Option<Instant>,
    sign: Option<Instant>,
}

impl Heartbeat {
    pub(crate) fn new() -> Self {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            ticks,
            sent_at: None,
            sign: None,
        }
    }

    /// Waits for the next tick. Safe to cancel.
    pub(super) async fn beat(&mut self, has_heartbeats: bool) -> Beat {
        self.ticks.tick().await;
        let now = Instant::now();
        if !has_heartbeats {
            self.sign = Some(now);
            return Beat::Nothing;
        }

        match self.sent_at {
            None => {
                self.sent_at = Some(now);
                Beat::Ping
            }
            Some(sent_at) if now - sent_at >= SILENCE_MAX => Beat::GiveUp(SILENCE_MAX),
            Some(_) => Beat::Nothing,
        }
    }

    pub(super) fn answered(&mut self) {
        self.sign = self.sent_at.take().or(self.sign);
    }

    pub(super) fn take_sign(&mut self) -> Option<Instant> {
        self.sign.take()
    }
}
