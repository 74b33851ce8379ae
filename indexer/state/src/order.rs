//! Classifies an engine's message by its sequence and timestamp: the next one, a duplicate, behind
//! a gap, or from another incarnation (run) of the engine. [`PublisherPosition`] explains `last`,
//! `shown` and `floor`.
//!
//! An unknown publisher expects sequence 0. The first row that fits decides:
//!
//! | message | verdict |
//! |---|---|
//! | the end mark of a replay | stale |
//! | the known stream id, or timestamp 0 without ids to compare | by sequence: duplicate, apply or gap |
//! | another stream id, and newer than `last`, `shown` and `floor` | restart |
//! | another stream id, or not newer than `floor` | stale |
//! | the expected sequence | apply |
//! | a lower sequence, and newer than `last` | restart |
//! | a lower sequence | duplicate |
//! | a higher sequence, and older than `last` or `shown` | stale |
//! | a higher sequence | gap |
//!
//! A gap ends the command. The writer fetches the missing messages or appends `Gap`, and then
//! appends the rest again. An incarnation's first timestamp raises the floor, or a late message of
//! the previous incarnation could pass as the next one.
//!
//! Without stream ids the rules have two limits:
//!
//! - `Reset` leaves no floor, so a late message of the ended incarnation passes if it has the expected
//!   sequence. Writers use `Restart` instead, unless the engine's clock went back.
//! - A new incarnation whose first visible message has the expected sequence looks like the old one.
//!   So a writer that has lost a connection and has no replay appends an empty `Gap`. A writer that
//!   has just started accepts the risk.

use std::cmp::Ordering;

use proto_model::{Message, StreamId, Timestamp};
use serde::{Deserialize, Serialize};

/// How far an incarnation's messages may date before its first one, because the engine's clock
/// was stepped: one second. Older messages belong to an earlier incarnation, since no engine
/// restarts faster than that.
const CLOCK_STEP_MICROS: u64 = 1_000_000;

/// The sequence that marks the end of a replay and numbers no message.
const END_MARK: u64 = u64::MAX;

/// The floor of an incarnation that began with a reset. No known time is as old.
const NO_FLOOR: Timestamp = Timestamp(0);

/// 0 stands for an unknown time, as in some unreadable payloads. Then the sequence alone decides.
fn is_known(timestamp: Timestamp) -> bool {
    timestamp.0 != 0
}

/// Where a publisher stands in its own stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublisherPosition {
    /// The stream id of this incarnation, once one was seen.
    pub(crate) stream: Option<StreamId>,
    /// The sequence expected next.
    pub(crate) next: u64,
    /// Messages up to this time belong to earlier incarnations.
    pub(crate) floor: Option<Timestamp>,
    /// The newest timestamp applied in this incarnation; 0 if none was known.
    pub(crate) last: Option<Timestamp>,
    /// The timestamp of the message that revealed this incarnation.
    pub(crate) shown: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrderVerdict {
    /// Next in order.
    Apply,
    /// Seen before.
    Duplicate,
    /// From an incarnation that has ended.
    Stale,
    /// The first sign of a new incarnation: begin it, then judge again.
    Restart,
    /// Some messages before it are missing.
    Gap,
}

impl PublisherPosition {
    /// Judges one message by the table above.
    pub(crate) fn judge(&self, message: &Message) -> OrderVerdict {
        if message.sequence == END_MARK {
            return OrderVerdict::Stale;
        }

        match (self.stream, message.stream) {
            (Some(known), Some(seen)) if known == seen => self.judge_by_sequence(message.sequence),
            (Some(_), Some(_)) => self.judge_other_stream(message.timestamp),
            _ if is_known(message.timestamp) => self.judge_by_time(message),
            _ => self.judge_by_sequence(message.sequence),
        }
    }

    fn judge_by_sequence(&self, sequence: u64) -> OrderVerdict {
        match sequence.cmp(&self.next) {
            Ordering::Less => OrderVerdict::Duplicate,
            Ordering::Equal => OrderVerdict::Apply,
            Ordering::Greater => OrderVerdict::Gap,
        }
    }

    fn judge_other_stream(&self, timestamp: Timestamp) -> OrderVerdict {
        let newest = self.last.max(self.shown).max(self.floor);
        if is_known(timestamp) && newest.is_none_or(|newest| timestamp > newest) {
            OrderVerdict::Restart
        } else {
            OrderVerdict::Stale
        }
    }

    /// Without stream ids to compare, timestamps tell incarnations apart.
    fn judge_by_time(&self, message: &Message) -> OrderVerdict {
        let timestamp = message.timestamp;
        if self.floor.is_some_and(|floor| timestamp <= floor) {
            return OrderVerdict::Stale;
        }

        let is_after_last = self.last.is_some_and(|last| timestamp > last);
        let newest = self.last.max(self.shown);
        let is_before_newest = newest.is_some_and(|newest| timestamp < newest);

        match self.judge_by_sequence(message.sequence) {
            OrderVerdict::Duplicate if is_after_last => OrderVerdict::Restart,
            OrderVerdict::Gap if is_before_newest => OrderVerdict::Stale,
            verdict => verdict,
        }
    }

    /// Advances past `message`, which must be next in order.
    pub(crate) fn advance(&mut self, message: &Message) {
        let is_first_time = !self.last.is_some_and(is_known) && is_known(message.timestamp);
        if is_first_time && self.floor != Some(NO_FLOOR) {
            let earliest = message
                .timestamp
                .0
                .checked_sub(CLOCK_STEP_MICROS)
                .map(Timestamp);
            self.floor = self.floor.max(earliest);
        }

        self.next = message.sequence.saturating_add(1);
        self.last = self.last.max(Some(message.timestamp));
        self.stream = self.stream.or(message.stream);
    }

    /// The position after a reset. The clock was wrong, so no timestamp is too old. The first
    /// message does not raise the floor, because it may predate the clock's correction.
    pub(crate) fn after_reset() -> Self {
        Self {
            floor: Some(NO_FLOOR),
            ..Self::default()
        }
    }

    /// The position of the next incarnation, of which nothing is known yet.
    pub(crate) fn after_end(&self) -> Self {
        Self {
            floor: self.floor.max(self.last).filter(|floor| is_known(*floor)),
            ..Self::default()
        }
    }

    /// The position of the new incarnation that `message` reveals.
    pub(crate) fn after_restart(&self, message: &Message) -> Self {
        Self {
            stream: message.stream,
            shown: Some(message.timestamp),
            ..self.after_end()
        }
    }
}
