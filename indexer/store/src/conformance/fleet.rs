//! The event streams of some engines, and what each publisher holds at every position.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_model::{Command, Incarnation, Message, Publisher};

use super::make::{empty_state, events, publisher};
use super::replica::{Held, Replica};
use super::workload::{Random, Workload};

/// Complete streams, restarts included, generated before anything is delivered.
pub(super) struct Fleet {
    pub(super) streams: Vec<Stream>,
}

/// One publisher's stream, with one list of messages per incarnation.
pub(super) struct Stream {
    pub(super) publisher: Publisher,
    pub(super) incarnations: Vec<Vec<Message>>,
}

/// What a publisher holds after message `next - 1` of an incarnation. A reader may see no other
/// content.
pub(super) struct ExpectedBlocks(BTreeMap<(Publisher, Incarnation, u64), Arc<Held>>);

impl Fleet {
    pub(super) fn new(seed: u64, engines: u32, messages: usize) -> Self {
        let mut workload = Workload::new(seed, engines as usize);
        let mut stream = |number: u32| {
            let mut incarnations = Vec::new();
            for message in workload.next_messages(number.into(), messages) {
                if message.sequence == 0 {
                    incarnations.push(Vec::new());
                }
                incarnations
                    .last_mut()
                    .expect("a life begins at 0")
                    .push(message);
            }
            Stream {
                publisher: publisher(number),
                incarnations,
            }
        };
        let streams = (0..engines).map(&mut stream).collect();
        Self { streams }
    }

    /// Drops runs of messages. An incarnation keeps its first messages and its last one, so that
    /// every writer detects the same gaps.
    pub(super) fn lose_some(&mut self, seed: u64) {
        let mut random = Random::new(seed);
        let incarnations = self
            .streams
            .iter_mut()
            .flat_map(|stream| &mut stream.incarnations);
        for incarnation in incarnations.filter(|incarnation| incarnation.len() > 8) {
            for _ in 0..incarnation.len() / 16 + 1 {
                let from = 2 + random.index(incarnation.len() - 4);
                let to = (from + 1 + random.index(3)).min(incarnation.len() - 1);
                incarnation.drain(from..to);
                if incarnation.len() <= 8 {
                    break;
                }
            }
        }
    }

    /// The result of one writer that delivers everything once, and the content at every position.
    pub(super) fn reference(&self) -> (Replica, ExpectedBlocks) {
        let mut state = empty_state();
        let mut reference = Replica::default();
        let mut expected = ExpectedBlocks(BTreeMap::new());
        for stream in &self.streams {
            for command in stream.commands() {
                let mut deltas = Vec::new();
                let outcome = state.apply(&command, &mut deltas);
                assert_eq!((outcome.gap, outcome.refused), (None, None));
                deltas.iter().for_each(|delta| reference.apply(delta));
                expected.note(&reference, &stream.publisher);
            }
        }
        (reference, expected)
    }
}

impl Stream {
    /// One command per message, and a `Gap` command wherever messages are missing.
    fn commands(&self) -> Vec<Command> {
        let mut commands = Vec::new();
        for (incarnation, messages) in self.incarnations.iter().enumerate() {
            let mut next = 0;
            for message in messages {
                if message.sequence > next {
                    commands.push(Command::Gap {
                        publisher: self.publisher.clone(),
                        incarnation: Some(Incarnation(incarnation as u64 + 1)),
                        next: message.sequence,
                    });
                }
                next = message.sequence + 1;
                commands.push(events(&self.publisher, vec![message.clone()]));
            }
        }
        commands
    }
}

impl ExpectedBlocks {
    fn note(&mut self, replica: &Replica, publisher: &Publisher) {
        let cursor = replica.status(publisher).expect("it is known").cursor;
        let position = |next| (publisher.clone(), cursor.incarnation, next);
        // A later message may reveal an incarnation before its first message is applied.
        self.0.entry(position(0)).or_default();
        self.0
            .insert(position(cursor.next), replica.blocks(publisher));
    }

    /// Panics unless every publisher of the replica holds what is expected at its cursor.
    pub(super) fn check(&self, replica: &Replica) {
        for status in replica.publishers() {
            let (name, cursor) = (&status.publisher, status.cursor);
            let position = (name.clone(), cursor.incarnation, cursor.next);
            let held = self.0.get(&position);
            let held = held.unwrap_or_else(|| panic!("{name} was never at {cursor:?}"));
            assert_eq!(&replica.blocks(name), held, "{name} at {cursor:?}");
        }
    }
}
