//! A simulated ingestor: it repeats and reorders messages, and repairs the gaps that it causes.

use proto_model::{Batch, Command, Outcome};

use super::append;
use super::fleet::{Fleet, Stream};
use super::make::events;
use super::workload::Random;
use crate::seam::IndexWriter;

/// Delivers a fleet's streams. Advances only past what the store has accepted.
pub(super) struct Ingestor<'a> {
    random: Random,
    fleet: &'a Fleet,
    positions: Vec<Position>,
    /// Gaps that the store reported.
    pub(super) gaps: usize,
    /// Messages that the store had already.
    pub(super) duplicates: u32,
    /// Messages of ended incarnations.
    pub(super) stale: u32,
}

/// The next message to deliver: indices into the stream.
#[derive(Clone, Copy, Default)]
struct Position {
    incarnation: usize,
    message: usize,
    /// The incarnation's first message was accepted, so the store attributes later ones to it.
    begun: bool,
}

/// What one command of a batch was made from.
struct SentCommandOrigin {
    stream: usize,
    /// Where to continue if the whole command is accepted; `None` for a repetition.
    then: Option<Position>,
}

impl<'a> Ingestor<'a> {
    pub(super) fn new(seed: u64, fleet: &'a Fleet) -> Self {
        Self {
            random: Random::new(seed),
            fleet,
            positions: vec![Position::default(); fleet.streams.len()],
            gaps: 0,
            duplicates: 0,
            stale: 0,
        }
    }

    /// Delivers everything.
    pub(super) async fn run(&mut self, store: &impl IndexWriter) {
        while let Some((batch, sent)) = self.next_batch() {
            let appended = append(store, &batch).await;
            assert_eq!(appended.outcomes.len(), sent.len());
            for (sent, outcome) in sent.iter().zip(&appended.outcomes) {
                self.duplicates += outcome.duplicates;
                self.stale += outcome.stale;
                assert_eq!(outcome.refused, None);
                match outcome.gap {
                    Some(_) => self.fill(store, sent.stream, outcome).await,
                    None => {
                        self.positions[sent.stream] =
                            sent.then.unwrap_or(self.positions[sent.stream])
                    }
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// A few runs of messages, each from another stream, so that their outcomes are independent.
    fn next_batch(&mut self) -> Option<(Batch, Vec<SentCommandOrigin>)> {
        let open = |at: &usize| {
            self.positions[*at].incarnation < self.fleet.streams[*at].incarnations.len()
        };
        let mut open: Vec<usize> = (0..self.positions.len()).filter(open).collect();
        let (mut commands, mut all) = (Vec::new(), Vec::new());
        for _ in 0..1 + self.random.index(3) {
            if open.is_empty() {
                break;
            }
            let stream = open.swap_remove(self.random.index(open.len()));
            let (command, then) = self.next_run(stream);
            commands.push(command);
            all.push(SentCommandOrigin { stream, then });
        }
        (!commands.is_empty()).then_some((Batch { commands }, all))
    }

    fn next_run(&mut self, stream: usize) -> (Command, Option<Position>) {
        let Stream {
            publisher,
            incarnations,
        } = &self.fleet.streams[stream];
        let at = self.positions[stream];
        let incarnation = &incarnations[at.incarnation];
        let count = 1 + self.random.index(8);
        if self.random.once_in(6) {
            // A repetition, from this incarnation or the previous one.
            let of = at.incarnation - usize::from(at.incarnation > 0 && self.random.once_in(2));
            let end = if of == at.incarnation {
                at.message
            } else {
                incarnations[of].len()
            };
            let from = end.saturating_sub(count + self.random.index(8));
            let again = incarnations[of][from..end.min(from + count)].to_vec();
            return (events(publisher, again), None);
        }
        let mut from = at.message;
        if at.begun && self.random.once_in(6) {
            // Skip ahead: the store must report a gap.
            from = (from + 1 + self.random.index(4)).min(incarnation.len() - 1);
        }
        // An incarnation's first message is sent alone.
        let to = if at.begun {
            (from + count).min(incarnation.len())
        } else {
            1
        };
        let then = Position {
            incarnation: at.incarnation,
            message: to,
            begun: true,
        };
        (
            events(publisher, incarnation[from..to].to_vec()),
            Some(then.wrapped(incarnation.len())),
        )
    }

    /// Rewinds to the missing message, or declares it lost.
    async fn fill(&mut self, store: &impl IndexWriter, stream: usize, outcome: &Outcome) {
        self.gaps += 1;
        let Stream {
            publisher,
            incarnations,
        } = &self.fleet.streams[stream];
        let position = &mut self.positions[stream];
        let expected = outcome.gap.expect("there is one").expected;
        let incarnation = &incarnations[position.incarnation];
        let found = incarnation.partition_point(|message| message.sequence < expected);
        position.message = found;
        if incarnation[found].sequence > expected {
            let gap = Command::Gap {
                publisher: publisher.clone(),
                incarnation: outcome.cursor.map(|cursor| cursor.incarnation),
                next: incarnation[found].sequence,
            };
            append(
                store,
                &Batch {
                    commands: vec![gap],
                },
            )
            .await;
        }
    }
}

impl Position {
    /// Moves to the next incarnation after the last message.
    fn wrapped(self, messages: usize) -> Self {
        if self.message < messages {
            return self;
        }
        Self {
            incarnation: self.incarnation + 1,
            ..Self::default()
        }
    }
}
