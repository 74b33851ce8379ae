//! The sequencer's queues and its output: commands to append, and notes for metrics and findings.

use std::collections::VecDeque;

use proto_model::{Command, Cursor, EventsCommand, Incarnation, Outcome, Publisher};

use super::Sequencer;
use crate::translate::pending::{PendingMessage, events_command, take_changes_back};

/// One command's worth of work. It goes back to [`Sequencer::done`] with the outcome, or to
/// [`Sequencer::put_back`] if it was not appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Work {
    Messages(Vec<PendingMessage>),
    /// Append no messages, only to learn the publisher's cursor.
    AskCursor,
    /// Everything before `next` is lost.
    Gap {
        /// As last seen in the state.
        incarnation: Option<Incarnation>,
        next: u64,
    },
    /// End the incarnation.
    Reset {
        incarnation: Incarnation,
    },
    /// The same, where nothing suggests that the engine's clock went back.
    Restart {
        incarnation: Incarnation,
    },
}

impl Work {
    /// Takes back what [`Sequencer::take_command`] has moved into the command.
    #[must_use]
    pub(crate) fn restored_from(mut self, command: Command) -> Self {
        if let (Self::Messages(messages), Command::Events(command)) = (&mut self, command) {
            take_changes_back(messages, command);
        }
        self
    }

    pub(crate) fn messages(&self) -> &[PendingMessage] {
        match self {
            Self::Messages(messages) => messages,
            _ => &[],
        }
    }

    /// Whether these messages have moved the cursor, perhaps in an attempt whose answer was lost.
    pub(crate) fn explains(&self, outcome: &Outcome) -> bool {
        let ends_at = |cursor: Cursor| {
            let last = self.messages().last();
            last.is_some_and(|last| last.message.timestamp == cursor.timestamp)
        };
        outcome.applied > 0 || outcome.cursor.is_some_and(ends_at)
    }
}

impl Sequencer {
    /// The next command to append, within the limits `messages` and `bytes` but with at least one
    /// message. `None` while a command is in flight.
    pub(crate) fn take(&mut self, messages: usize, bytes: usize) -> Option<Work> {
        if self.is_command_in_flight || self.awaits_cross_check() {
            return None;
        }

        // A step of a snapshot's load is one command.
        let work = if self.is_loading_snapshot() {
            self.next_work(usize::MAX, usize::MAX)?
        } else {
            self.next_work(messages, bytes)?
        };
        self.note_step_taken();
        self.is_command_in_flight = true;
        Some(work)
    }

    /// The sequence of the next step, if that is a live message.
    pub(crate) fn next_live_sequence(&self) -> Option<u64> {
        match self.ready.front()? {
            AppendQueueItem::Message(next) if !next.replayed => Some(next.message.sequence),
            _ => None,
        }
    }

    fn next_work(&mut self, messages: usize, bytes: usize) -> Option<Work> {
        match self.ready.front() {
            Some(AppendQueueItem::Message(_)) => {
                Some(Work::Messages(self.ready.next_messages(messages, bytes)))
            }
            Some(_) if self.rechecks_cursor() => Some(Work::AskCursor),
            Some(AppendQueueItem::Gap { next }) => {
                let work = Work::Gap {
                    incarnation: self.incarnation(),
                    next: *next,
                };
                self.ready.pop_front();

                // The gap records that the next message may not continue the stored ones.
                if let Some(AppendQueueItem::Message(found)) = self.ready.steps.front_mut() {
                    found.unverified = false;
                }
                Some(work)
            }
            // These two steps name the incarnation, so the cursor must be read first.
            Some(AppendQueueItem::Reset(_) | AppendQueueItem::MarkSuspect(_))
                if self.cursor.is_none() =>
            {
                Some(Work::AskCursor)
            }
            Some(&AppendQueueItem::Reset(cause)) => {
                self.ready.pop_front();

                let Some(incarnation) = self.cursor().and_then(|cursor| cause.ends(cursor)) else {
                    self.after_reset();
                    return self.next_work(messages, bytes);
                };
                let keeps_floor = matches!(cause, ResetCause::Ended(_) | ResetCause::Placeholder);
                if self.may_append_restart && keeps_floor {
                    return Some(Work::Restart { incarnation });
                }
                Some(Work::Reset { incarnation })
            }
            Some(&AppendQueueItem::MarkSuspect(incarnation)) => {
                self.ready.pop_front();

                let Some(cursor) = self.cursor() else {
                    return self.next_work(messages, bytes);
                };
                Some(Work::Gap {
                    incarnation: incarnation.or(Some(cursor.incarnation)),
                    next: cursor.next,
                })
            }
            None => self.asks_cursor().then_some(Work::AskCursor),
        }
    }

    /// Requeues, at the front, a command that was not appended.
    pub(crate) fn put_back(&mut self, work: Work) {
        self.is_command_in_flight = false;
        if !self.note_step_returned() {
            return;
        }

        match work {
            Work::Messages(messages) => self.put_messages_back(messages),
            Work::Gap { incarnation, next } if incarnation == self.incarnation() => {
                self.ready.push_front(AppendQueueItem::Gap { next });
            }
            Work::Reset { incarnation } => {
                let cause = ResetCause::Contradicted(Some(incarnation));
                self.ready.push_front(AppendQueueItem::Reset(cause));
            }
            Work::Restart { incarnation } => {
                let cause = ResetCause::Ended(Some(incarnation));
                self.ready.push_front(AppendQueueItem::Reset(cause));
            }
            // That gap is about an incarnation that has ended.
            Work::Gap { .. } | Work::AskCursor => {}
        }
    }

    /// Requeues, at the front, messages that did not fit into the command. The command stays in
    /// flight.
    pub(crate) fn put_messages_back(&mut self, messages: Vec<PendingMessage>) {
        for message in messages.into_iter().rev() {
            self.ready.push_front(AppendQueueItem::Message(message));
        }
    }

    /// [`Self::take`] as a command. `model` is the one that the publisher serves.
    ///
    /// The work lacks its changes until [`Work::restored_from`], which must precede its return.
    pub(crate) fn take_command(
        &mut self,
        publisher: Publisher,
        model: &str,
        messages: usize,
        bytes: usize,
    ) -> Option<(Command, Work)> {
        let mut work = self.take(messages, bytes)?;

        let command = match &mut work {
            Work::Messages(messages) => {
                let (command, taken) = events_command(publisher, messages);
                self.put_messages_back(messages.split_off(taken));
                Command::Events(command)
            }
            Work::AskCursor => Command::Events(EventsCommand {
                publisher,
                model: model.to_owned(),
                spaces: Vec::new(),
                messages: Vec::new(),
            }),
            Work::Gap { incarnation, next } => Command::Gap {
                publisher,
                incarnation: *incarnation,
                next: *next,
            },
            Work::Restart { incarnation } => Command::Restart {
                publisher,
                incarnation: *incarnation,
            },
            Work::Reset { incarnation } => Command::Reset {
                publisher,
                incarnation: *incarnation,
            },
        };

        self.note_taken(&work);
        Some((command, work))
    }
}

/// What happened, for counters and findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SequencerDiagnosticEvent {
    /// A live message was seen before.
    LiveDuplicate,
    /// A live message was dropped because too many are held back; a replay will fetch it.
    HeldDropped,
    /// The state found a gap of this many messages.
    GapFound(u64),
    /// This many messages are given up as lost.
    GapGivenUp(u64),
    /// The engine had sent this many messages before the first one that the index gets.
    JoinedLate(u64),
    /// The state has revalidated its entries, and the trust has risen.
    Revalidated,
    /// The engine restarted, and the state noticed.
    Restarted,
    /// The engine restarted in a way that only the ingestor can see.
    ResetNeeded,
    /// The state rejected as stale what the engine has just sent: the engine's clock was set back.
    ClockWentBack,
    /// The publisher was made `suspect` without a known loss.
    MarkedSuspect,
    /// A live message has the sequence that marks the end of a replay.
    EndMark,
    /// A replay was given up after its last attempt.
    ReplayGivenUp,
    /// The replay socket did not answer.
    ReplayUnanswered,
    /// The state has all of the engine's snapshot.
    SnapshotLoaded,
    /// The state refused the publisher.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AppendQueueItem {
    Message(PendingMessage),
    Gap {
        next: u64,
    },
    Reset(ResetCause),
    /// The preceding messages may not continue the stored ones of this incarnation.
    MarkSuspect(KnownIncarnation),
}

/// The state's incarnation when a step was decided. `None` if it was not known yet: the step is then
/// about the one that the state names next.
pub(super) type KnownIncarnation = Option<Incarnation>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResetCause {
    /// The engine's messages do not fit the stored ones, perhaps because its clock went back.
    Contradicted(KnownIncarnation),
    /// The same, or another ingestor is loading a snapshot.
    Stale(KnownIncarnation),
    /// The stored blocks are out of date, and nothing suggests that the engine's clock went back.
    Ended(KnownIncarnation),
    /// The incarnation has only the placeholder that made the publisher known.
    Placeholder,
}

impl ResetCause {
    /// The incarnation to end, where the state has this cursor.
    fn ends(self, cursor: Cursor) -> Option<Incarnation> {
        match self {
            Self::Contradicted(known) | Self::Stale(known) | Self::Ended(known) => {
                known.or(Some(cursor.incarnation))
            }
            Self::Placeholder => {
                let has_only_placeholder = cursor.next == 1 && cursor.timestamp.0 == 0;
                has_only_placeholder.then_some(cursor.incarnation)
            }
        }
    }
}

impl AppendQueueItem {
    /// Whether the step lowers the trust or drops blocks on evidence that only this ingestor has.
    pub(super) fn is_downgrade(&self) -> bool {
        !matches!(
            self,
            Self::Message(_) | Self::Reset(ResetCause::Placeholder)
        )
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Message(message) => message.bytes(),
            _ => 0,
        }
    }
}

/// The steps that wait to be appended, in order.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    steps: VecDeque<AppendQueueItem>,
    bytes: usize,
}

impl ReadyQueue {
    pub(super) fn push_back(&mut self, step: AppendQueueItem) {
        self.bytes += step.bytes();
        self.steps.push_back(step);
    }

    pub(super) fn push_front(&mut self, step: AppendQueueItem) {
        self.bytes += step.bytes();
        self.steps.push_front(step);
    }

    pub(super) fn front(&self) -> Option<&AppendQueueItem> {
        self.steps.front()
    }

    pub(super) fn pop_front(&mut self) -> Option<AppendQueueItem> {
        let step = self.steps.pop_front()?;
        self.bytes = self.bytes.saturating_sub(step.bytes());
        Some(step)
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Empties the queue and returns its messages.
    pub(super) fn take_messages(&mut self) -> impl Iterator<Item = PendingMessage> + use<> {
        let steps = std::mem::take(self).steps.into_iter();
        steps.filter_map(|step| match step {
            AppendQueueItem::Message(message) => Some(message),
            AppendQueueItem::Gap { .. }
            | AppendQueueItem::Reset(_)
            | AppendQueueItem::MarkSuspect(_) => None,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the next messages up to the limits, but always at least one.
    pub(super) fn next_messages(&mut self, messages: usize, bytes: usize) -> Vec<PendingMessage> {
        let mut taken = Vec::with_capacity(self.steps.len().min(messages));
        let mut size = 0;
        while let Some(AppendQueueItem::Message(next)) = self.front() {
            size += next.bytes();
            if !taken.is_empty() && (taken.len() >= messages || size > bytes) {
                break;
            }
            if let Some(AppendQueueItem::Message(next)) = self.pop_front() {
                taken.push(next);
            }
        }
        taken
    }
}

/// Live messages that wait for a replay to end.
#[derive(Debug, Default)]
pub(super) struct HeldMessages {
    messages: VecDeque<PendingMessage>,
    bytes: usize,
}

impl HeldMessages {
    /// Returns false if the message is dropped for lack of capacity. The newest messages are
    /// dropped, because the next live message then reveals the gap and another replay fills it.
    pub(super) fn push(
        &mut self,
        message: PendingMessage,
        limit: usize,
        has_capacity: bool,
    ) -> bool {
        if !has_capacity || self.messages.len() >= limit {
            return false;
        }
        self.bytes += message.bytes();
        self.messages.push_back(message);
        true
    }

    /// As [`Self::push`], but the oldest message makes room.
    pub(super) fn push_evicting(
        &mut self,
        message: PendingMessage,
        limit: usize,
        has_capacity: bool,
    ) {
        let is_full = !has_capacity || self.messages.len() >= limit;
        if is_full && let Some(oldest) = self.messages.pop_front() {
            self.bytes -= oldest.bytes();
        }
        self.push(message, usize::MAX, true);
    }

    pub(super) fn take(&mut self) -> VecDeque<PendingMessage> {
        std::mem::take(self).messages
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.messages.front().map(|held| held.message.sequence)
    }

    /// The highest sequence that is held.
    pub(super) fn newest(&self) -> Option<u64> {
        self.messages.iter().map(|held| held.message.sequence).max()
    }
}
