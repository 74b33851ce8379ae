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

/// Heartbeat intervals without any bytes, after which a connection is closed. The limit is long,
/// because only the same connection can resume without a loss.
const SILENT_BEATS_MAX: u32 = 120;

/// The limit where a new connection and its replay lose nothing. Reconnecting is faster than waiting
/// for TCP to repeat its bytes.
const SILENT_BEATS_WITH_REPLAY: u32 = 6;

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
    /// The ticks since then, or since bytes last came. An answer may be far back in a backlog.
    silent_beats: u32,
    /// Whether the ingestor can connect again, and get what it has missed from a replay.
    pub(crate) can_reconnect_and_replay: bool,
    sign: Option<Instant>,
}

impl Heartbeat {
    pub(crate) fn new() -> Self {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            ticks,
            sent_at: None,
            silent_beats: 0,
            can_reconnect_and_replay: false,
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

        if self.sent_at.is_none() {
            self.sent_at = Some(now);
            return Beat::Ping;
        }

        let limit = if self.can_reconnect_and_replay {
            SILENT_BEATS_WITH_REPLAY
        } else {
            SILENT_BEATS_MAX
        };
        self.silent_beats += 1;
        if self.silent_beats >= limit {
            return Beat::GiveUp(INTERVAL * self.silent_beats);
        }
        Beat::Nothing
    }

    pub(super) fn received(&mut self) {
        self.silent_beats = 0;
    }

    pub(super) fn answered(&mut self) {
        self.sign = self.sent_at.take().or(self.sign);
    }

    pub(super) fn take_sign(&mut self) -> Option<Instant> {
        self.sign.take()
    }
}
