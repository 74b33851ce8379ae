//! Signs of life from an engine, which may be idle for hours.
//!
//! An engine's socket answers a heartbeat behind the messages that it has written before. So the
//! answer shows that those have arrived, also through a proxy, and the connection can outlast a
//! silence. Where ZMTP has no heartbeats, an open connection is the only sign, and TCP's keep-alive ends it.
//!
//! An engine that connects to the ingestor must itself notice that the ingestor's machine is lost.
//! TCP takes a quarter of an hour for that, and never notices while the engine is idle. So heartbeats
//! to such an engine have a TTL, after which libzmq (4.3.5) connects again. They are also sent under
//! back-pressure, because a new connection loses the messages in the old one.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until};

use super::ReceivedFrames;

/// `04 PING | TTL in tenths of a second (2) | context (at most 16)`. The answer repeats the context.
pub(super) const PING: &[u8] = b"\x04PING";
pub(super) const PONG: &[u8] = b"\x04PONG";

const INTERVAL: Duration = Duration::from_secs(1);

/// Heartbeat intervals without any bytes, after which a connection is closed. The limit is long,
/// because only the same connection can resume without a loss.
const SILENT_BEATS_MAX: u32 = 120;

/// The limit where a new connection and its replay lose nothing. Reconnecting is faster than waiting
/// for TCP to repeat its bytes.
const SILENT_BEATS_WITH_REPLAY: u32 = 6;

/// The TTL where a new connection may lose messages. libzmq overflows above 65.5 s.
const TTL_SECONDS: u16 = 60;
const TTL_SECONDS_WITH_REPLAY: u16 = 15;

/// Which side has made the connection, and so makes the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ConnectingSide {
    Ingestor,
    Engine,
}

#[derive(Debug)]
pub(crate) enum MessageOrHeartbeat {
    Message(ReceivedFrames),
    /// All that the engine had sent at this time has been returned.
    Alive(Instant),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeartbeatAction {
    Nothing,
    Ping,
    GiveUp(Duration),
}

#[derive(Debug)]
pub(super) struct Heartbeat {
    /// Whether the other side's version has heartbeats, and the connection is open for writing.
    pub(super) is_enabled: bool,
    pub(super) dialler: ConnectingSide,
    /// Whether a replay returns what a new connection has missed.
    pub(super) can_replay: bool,
    ticks: Interval,
    /// A heartbeat's context is its time, in microseconds since this one.
    origin: Instant,
    last_sent_at: Option<Instant>,
    /// When the first heartbeat since the last answer was sent.
    sent_at: Option<Instant>,
    /// The ticks since then, or since bytes last came. An answer may be far back in a backlog.
    silent_beats: u32,
    sign: Option<Instant>,
}

impl Heartbeat {
    pub(super) fn new() -> Self {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            is_enabled: false,
            dialler: ConnectingSide::Ingestor,
            can_replay: false,
            ticks,
            origin: Instant::now(),
            last_sent_at: None,
            sent_at: None,
            silent_beats: 0,
            sign: None,
        }
    }

    /// Waits for the next tick. Safe to cancel.
    pub(super) async fn beat(&mut self) -> HeartbeatAction {
        self.ticks.tick().await;
        if !self.is_enabled {
            self.sign = Some(Instant::now());
            return HeartbeatAction::Nothing;
        }

        if self.sent_at.is_none() {
            return HeartbeatAction::Ping;
        }

        let limit = if self.can_replay && self.dialler == ConnectingSide::Ingestor {
            SILENT_BEATS_WITH_REPLAY
        } else {
            SILENT_BEATS_MAX
        };
        self.silent_beats += 1;
        if self.silent_beats >= limit {
            return HeartbeatAction::GiveUp(INTERVAL * self.silent_beats);
        }

        match self.dialler {
            ConnectingSide::Engine => HeartbeatAction::Ping,
            ConnectingSide::Ingestor => HeartbeatAction::Nothing,
        }
    }

    /// The body of a heartbeat that is sent now.
    pub(super) fn ping(&mut self) -> Vec<u8> {
        let now = Instant::now();
        self.sent_at.get_or_insert(now);
        self.last_sent_at = Some(now);

        let ttl_seconds = match self.dialler {
            ConnectingSide::Ingestor => 0,
            ConnectingSide::Engine if self.can_replay => TTL_SECONDS_WITH_REPLAY,
            ConnectingSide::Engine => TTL_SECONDS,
        };
        let context = (now - self.origin).as_micros() as u64;

        let mut body = PING.to_vec();
        body.extend((ttl_seconds * 10).to_be_bytes());
        body.extend(context.to_be_bytes());
        body
    }

    /// Waits until a heartbeat must renew the TTL. Safe to cancel.
    pub(super) async fn renewal_due(&self) {
        if !self.is_enabled || self.dialler == ConnectingSide::Ingestor {
            return std::future::pending().await;
        }

        let due = self.last_sent_at.unwrap_or(self.origin) + INTERVAL;
        sleep_until(due).await;
    }

    pub(super) fn received(&mut self) {
        self.silent_beats = 0;
    }

    /// Under back-pressure libzmq answers only the newest heartbeat, so answers cannot be counted.
    pub(super) fn answered(&mut self, context: &[u8]) {
        let micros = context.try_into().ok().map(u64::from_be_bytes);
        let echoed = micros
            .and_then(|micros| self.origin.checked_add(Duration::from_micros(micros)))
            .filter(|time| Some(*time) <= self.last_sent_at);

        let unanswered = self.sent_at.take();
        self.sign = echoed.or(unanswered).or(self.sign);
    }

    pub(super) fn take_sign(&mut self) -> Option<Instant> {
        self.sign.take()
    }
}
