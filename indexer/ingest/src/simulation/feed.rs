//! The simulated link from one engine to one ingestor, with the real sequencer at its end.

use std::collections::VecDeque;
use std::ops::Range;

use proto_model::{Command, Outcome, Publisher};

use crate::order::{ReplayEnd, ReplayRequest, Sequencer, SequencerSettings, Work};
use crate::translate::pending::PendingMessage;

/// What becomes of an append.
#[derive(PartialEq, Eq)]
pub(super) enum AppendDelivery {
    Acknowledged,
    /// The store did not take it.
    Refused,
    /// The store took it, and nobody is told.
    ReplyLost,
}

pub(super) struct EngineEventFeed {
    publisher: Publisher,
    sequencer: Sequencer,
    connected: bool,
    on_the_way: VecDeque<PendingMessage>,
    /// A command whose outcome is not known: it is sent again.
    unacknowledged: Option<(Command, Work)>,
    /// The pause before a replay.
    pause: Option<u64>,
    /// The replay under way, and the next message of it.
    replay: Option<(ReplayRequest, usize)>,
}

impl EngineEventFeed {
    pub(super) fn new(publisher: Publisher, replayable: bool) -> Self {
        let settings = SequencerSettings {
            replayable,
            attempts: 3,
            held_messages: 5,
            // So that no downgrade waits for a cross-check.
            is_alone: true,
        };
        Self {
            publisher,
            sequencer: Sequencer::new(settings),
            connected: false,
            on_the_way: VecDeque::new(),
            unacknowledged: None,
            pause: None,
            replay: None,
        }
    }

    pub(super) fn send(&mut self, message: PendingMessage) {
        if self.connected {
            self.on_the_way.push_back(message);
        }
    }

    /// What is on its way is lost.
    pub(super) fn disconnect(&mut self) {
        self.connected = false;
        self.on_the_way.clear();
        if let Some((request, _)) = self.replay.take() {
            self.sequencer.replay_ended(request.run, ReplayEnd::Failed);
        }
    }

    pub(super) fn connect(&mut self) {
        if !self.connected {
            self.connected = true;
            self.sequencer.connected();
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// The store may have lost batches.
    pub(super) fn verify_store(&mut self) {
        if self.connected {
            self.sequencer.verify();
        }
    }

    pub(super) fn receive(&mut self, messages: usize) {
        let count = messages.min(self.on_the_way.len());
        for message in self.on_the_way.drain(..count) {
            self.sequencer.live(message, true, true);
        }
    }

    pub(super) fn append(
        &mut self,
        delivery: AppendDelivery,
        apply: impl FnOnce(&Command) -> Outcome,
    ) {
        let next = self.unacknowledged.take().or_else(|| {
            let publisher = self.publisher.clone();
            self.sequencer.take_command(publisher, "m", 3, 1 << 20)
        });
        let Some((command, work)) = next else {
            return;
        };
        if delivery == AppendDelivery::Refused {
            self.unacknowledged = Some((command, work));
            return;
        }
        let outcome = apply(&command);
        match delivery {
            AppendDelivery::Acknowledged => {
                self.sequencer.done(work.restored_from(command), &outcome)
            }
            _ => self.unacknowledged = Some((command, work)),
        }
    }

    /// A pause ends, or the engine sends so many messages of the replay that it was asked for.
    /// `read` gives the messages whose sequences the engine has `kept`.
    pub(super) fn replay(
        &mut self,
        kept: Range<usize>,
        messages: usize,
        mut read: impl FnMut(usize) -> PendingMessage,
    ) {
        if let Some(run) = self.pause.take() {
            self.sequencer.paused(run);
        }
        self.pause = self.sequencer.take_pause();
        if let Some(request) = self.sequencer.take_replay() {
            self.replay = Some((request, usize::try_from(request.from).expect("small")));
        }
        let Some((request, next)) = self.replay.filter(|_| self.connected) else {
            return;
        };
        let next = next.max(kept.start);
        let rest = next..kept.end;
        let count = messages.min(rest.len());
        for sequence in next..next + count {
            self.sequencer.replayed(request.run, read(sequence));
        }
        self.replay = Some((request, next + count));
        if count == rest.len() {
            self.replay = None;
            self.sequencer
                .replay_ended(request.run, ReplayEnd::Complete);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unacknowledged.is_none() && self.replay.is_none() && self.sequencer.idle()
    }
}
