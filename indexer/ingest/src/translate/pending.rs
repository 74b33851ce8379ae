//! A translated message on its way to the store.

use std::sync::Arc;

use proto_model::{Change, EventsCommand, KeySpace, Message, Publisher, Timestamp};
use smallvec::SmallVec;

use crate::translate::ReceivedMessage;

/// Most key spaces in one command; far below what the state refuses.
const SPACES_PER_COMMAND: usize = 64;

/// Most blocks in one change of a [`repacked`] message.
const RUN_BLOCKS: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingMessage {
    /// Its changes name key spaces by their index in `spaces`.
    pub(crate) message: Message,
    pub(crate) spaces: SmallVec<Arc<KeySpace>, 2>,
    pub(crate) model: Arc<str>,
    /// Whether the message came from a replay, and so from the running engine.
    pub(crate) replayed: bool,
    /// Whether the message is the first of a new connection, its sequence is not 0, and no replay
    /// can confirm that it continues the earlier messages.
    pub(crate) unverified: bool,
    /// Whether it shows that another engine has the publisher's address now.
    pub(crate) other_engine: bool,
}

impl PendingMessage {
    /// Without changes.
    pub(crate) fn new(received: &ReceivedMessage, model: Arc<str>) -> Self {
        let mut pending = Self::placeholder(model);
        pending.message.sequence = received.sequence;
        pending.message.timestamp = received.timestamp;
        pending.message.stream = received.stream;
        pending
    }

    /// Message 0, without a time and without changes.
    pub(crate) fn placeholder(model: Arc<str>) -> Self {
        Self {
            message: Message {
                sequence: 0,
                timestamp: Timestamp(0),
                stream: None,
                changes: Vec::new(),
            },
            spaces: SmallVec::new(),
            model,
            replayed: false,
            unverified: false,
            other_engine: false,
        }
    }

    /// The index of a key space in this message.
    pub(crate) fn space_index(&mut self, space: Arc<KeySpace>) -> u16 {
        if let Some(position) = self
            .spaces
            .iter()
            .position(|other| Arc::ptr_eq(other, &space))
        {
            return index(position);
        }
        self.spaces.push(space);
        index(self.spaces.len() - 1)
    }

    /// An estimate of the message's size, in memory and encoded alike.
    pub(crate) fn bytes(&self) -> usize {
        64 + self.message.changes.iter().map(change_bytes).sum::<usize>()
    }

    /// Discards the changes and keeps the sequence.
    pub(crate) fn make_unreadable(&mut self) {
        self.message.changes = vec![Change::Unreadable];
        self.spaces.clear();
    }
}

fn change_bytes(change: &Change) -> usize {
    match change {
        Change::Stored { blocks, .. } => 32 + 20 * blocks.len(),
        Change::StoredInGroup(store) => 96 + 10 * store.skipped.len() + 20 * store.blocks.len(),
        Change::StoredByHash { hashes, .. } | Change::Removed { hashes, .. } => {
            24 + 10 * hashes.len()
        }
        Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => 24,
    }
}

/// Moves the changes of `messages`, in order, into at most `count_max` placeholders. Each but the last
/// has at least `bytes`, and more if their number requires it. There is at least one.
pub(crate) fn repacked(
    messages: Vec<PendingMessage>,
    model: &Arc<str>,
    bytes: usize,
    count_max: usize,
) -> Vec<PendingMessage> {
    let total: usize = messages.iter().map(PendingMessage::bytes).sum();
    let bytes = bytes.max(total.div_ceil(count_max));

    let mut parts = Vec::new();
    let mut part = PendingMessage::placeholder(Arc::clone(model));
    let mut filled = 0;
    for source in messages {
        for mut change in source.message.changes.into_iter().flat_map(cut_run) {
            if filled >= bytes && parts.len() + 1 < count_max {
                let empty = PendingMessage::placeholder(Arc::clone(model));
                parts.push(std::mem::replace(&mut part, empty));
                filled = 0;
            }

            if let Some(space) = space_of(&mut change) {
                let named = source.spaces.get(usize::from(*space));
                *space = named.map_or(u16::MAX, |named| part.space_index(Arc::clone(named)));
            }
            filled += change_bytes(&change);
            part.message.changes.push(change);
        }
    }

    parts.push(part);
    parts
}

/// Cuts a long run of blocks into equivalent shorter ones.
fn cut_run(change: Change) -> SmallVec<Change, 1> {
    match change {
        Change::Stored {
            space,
            medium,
            group,
            mut parent,
            blocks,
        } if blocks.len() > RUN_BLOCKS => {
            let pieces = blocks.chunks(RUN_BLOCKS).map(|piece| Change::Stored {
                space,
                medium,
                group,
                parent: std::mem::replace(&mut parent, piece.last().map(|last| last.hash)),
                blocks: piece.to_vec(),
            });
            pieces.collect()
        }
        short => std::iter::once(short).collect(),
    }
}

/// Puts one publisher's messages into one command, as far as they share the model and few enough
/// key spaces. Returns how many were taken, usually all.
///
/// Their changes move into the command, and [`take_changes_back`] returns them.
pub(crate) fn events_command(
    publisher: Publisher,
    pending: &mut [PendingMessage],
) -> (EventsCommand, usize) {
    let model = pending.first().map(|first| Arc::clone(&first.model));
    let mut spaces: Vec<Arc<KeySpace>> = Vec::new();
    let mut messages = Vec::with_capacity(pending.len());

    for next in pending {
        let new_spaces = next.spaces.iter().filter(|space| !spaces.contains(space));
        let is_full =
            spaces.len() + new_spaces.count() > SPACES_PER_COMMAND && !messages.is_empty();
        if is_full || Some(&next.model) != model.as_ref() {
            break;
        }

        if !spaces.starts_with(&next.spaces) {
            share_spaces(next, &mut spaces);
        }
        messages.push(Message {
            changes: std::mem::take(&mut next.message.changes),
            ..next.message
        });
    }

    let taken = messages.len();
    let command = EventsCommand {
        publisher,
        model: model.as_deref().unwrap_or_default().to_owned(),
        spaces: spaces.iter().map(|space| KeySpace::clone(space)).collect(),
        messages,
    };
    (command, taken)
}

/// Makes the messages whole again after [`events_command`], because they may have to be sent again.
pub(crate) fn take_changes_back(pending: &mut [PendingMessage], command: EventsCommand) {
    for (pending, sent) in pending.iter_mut().zip(command.messages) {
        pending.message = sent;
    }
}

/// Adds the message's key spaces to those of a command, and gives the message that list.
fn share_spaces(pending: &mut PendingMessage, spaces: &mut Vec<Arc<KeySpace>>) {
    let mut indexes = Vec::with_capacity(pending.spaces.len());
    for space in &pending.spaces {
        let known = spaces.iter().position(|other| other == space);
        if known.is_none() {
            spaces.push(Arc::clone(space));
        }
        indexes.push(index(known.unwrap_or(spaces.len() - 1)));
    }

    renumber_spaces(&mut pending.message, &indexes);
    pending.spaces = spaces.as_slice().into();
}

/// Replaces the message's own indexes of key spaces by those of the command.
fn renumber_spaces(message: &mut Message, indexes: &[u16]) {
    for space in message.changes.iter_mut().filter_map(space_of) {
        *space = indexes
            .get(usize::from(*space))
            .copied()
            .unwrap_or(u16::MAX);
    }
}

fn space_of(change: &mut Change) -> Option<&mut u16> {
    match change {
        Change::Stored { space, .. } | Change::StoredByHash { space, .. } => Some(space),
        Change::StoredInGroup(store) => Some(&mut store.space),
        Change::Removed { .. }
        | Change::Cleared { .. }
        | Change::GroupExcluded { .. }
        | Change::Unreadable => None,
    }
}

/// An overflow gives an invalid index, so that the state refuses the command.
fn index(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use proto_model::{
        Endpoint, EngineHash, Extras, LocalHash, Medium, Profile, Rank, StoredBlock, Timestamp,
    };

    use super::*;

    fn space(number: u32) -> Arc<KeySpace> {
        Arc::new(KeySpace {
            profile: Profile::Content,
            model: "m".to_owned(),
            lora: None,
            block_size: number,
            extras: Extras::Published,
        })
    }

    fn pending(sequence: u64, model: &str, spaces: &[u32]) -> PendingMessage {
        let changes = (0..spaces.len()).map(|index| Change::StoredByHash {
            medium: Medium::Gpu,
            group: 0,
            space: index as u16,
            hashes: vec![],
        });
        PendingMessage {
            message: Message {
                sequence,
                timestamp: Timestamp(sequence),
                stream: None,
                changes: changes.collect(),
            },
            spaces: spaces.iter().copied().map(space).collect(),
            model: model.into(),
            replayed: false,
            unverified: false,
            other_engine: false,
        }
    }

    fn publisher() -> Publisher {
        Publisher {
            endpoint: Endpoint::new("c", "a").unwrap(),
            rank: Rank(0),
        }
    }

    fn sizes(command: &EventsCommand) -> Vec<u32> {
        let changes = command.messages.iter().flat_map(|message| &message.changes);
        changes
            .map(|change| match change {
                Change::StoredByHash { space, .. } => {
                    command.spaces[usize::from(*space)].block_size
                }
                other => panic!("unexpected {other:?}"),
            })
            .collect()
    }

    #[test]
    fn merged_messages_share_key_spaces_and_keep_block_sizes() {
        let mut messages = [
            pending(0, "m", &[16, 32]),
            pending(1, "m", &[32, 64]),
            pending(2, "m", &[16]),
        ];
        let (command, taken) = events_command(publisher(), &mut messages);
        assert_eq!((taken, command.spaces.len()), (3, 3));
        assert_eq!(sizes(&command), [16, 32, 32, 64, 16]);
    }

    #[test]
    fn repacked_messages_keep_their_key_spaces_and_the_limit_on_their_number() {
        for (count_max, expected) in [(1000, 5), (3, 2), (1, 1)] {
            let messages = vec![pending(0, "m", &[16, 32, 64]), pending(0, "m", &[64, 16])];

            let mut parts = repacked(messages, &"m".into(), 1, count_max);

            assert_eq!(parts.len(), expected);
            let (command, _) = events_command(publisher(), &mut parts);
            assert_eq!(sizes(&command), [16, 32, 64, 64, 16]);
        }
    }

    #[test]
    fn long_run_is_cut_into_pieces_that_follow_each_other() {
        let block = |hash| StoredBlock {
            hash: EngineHash(hash),
            local: LocalHash(hash),
        };
        let run = |parent, hashes: std::ops::Range<u64>| Change::Stored {
            space: 0,
            medium: Medium::Gpu,
            group: 0,
            parent: Some(EngineHash(parent)),
            blocks: hashes.map(block).collect(),
        };

        let pieces = cut_run(run(0, 1..5000));

        assert_eq!(pieces[..], [run(0, 1..4097), run(4096, 4097..5000)]);
    }

    #[test]
    fn resent_message_keeps_its_key_spaces() {
        let mut messages = [pending(0, "m", &[16]), pending(1, "m", &[64, 32])];
        let (command, _) = events_command(publisher(), &mut messages);
        take_changes_back(&mut messages, command);

        let (again, _) = events_command(publisher(), &mut messages[1..]);
        assert_eq!(sizes(&again), [64, 32]);
    }

    #[test]
    fn events_command_is_cut_at_a_model_change_or_the_key_space_limit() {
        let mut messages = [pending(0, "m", &[16]), pending(1, "n", &[16])];
        assert_eq!(events_command(publisher(), &mut messages).1, 1);
        let mut many: Vec<PendingMessage> = (0..70)
            .map(|number| pending(u64::from(number), "m", &[number]))
            .collect();
        let (command, taken) = events_command(publisher(), &mut many);
        assert_eq!((taken, command.spaces.len()), (64, 64));
    }
}
