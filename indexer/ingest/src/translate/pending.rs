//! A translated message on its way to the store.

use std::sync::Arc;

use proto_model::{Change, EventsCommand, KeySpace, Message, Publisher, Timestamp};
use smallvec::SmallVec;

use crate::translate::ReceivedMessage;

/// Most key spaces in one command; far below what the state refuses.
const SPACES_PER_COMMAND: usize = 64;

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
        let changes = self.message.changes.iter().map(|change| match change {
            Change::Stored { blocks, .. } => 32 + 20 * blocks.len(),
            Change::StoredInGroup(store) => 96 + 10 * store.skipped.len() + 20 * store.blocks.len(),
            Change::StoredByHash { hashes, .. } | Change::Removed { hashes, .. } => {
                24 + 10 * hashes.len()
            }
            Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => 24,
        });
        64 + changes.sum::<usize>()
    }

    /// Discards the changes and keeps the sequence.
    pub(crate) fn make_unreadable(&mut self) {
        self.message.changes = vec![Change::Unreadable];
        self.spaces.clear();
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
    for change in &mut message.changes {
        let space = match change {
            Change::Stored { space, .. } | Change::StoredByHash { space, .. } => space,
            Change::StoredInGroup(store) => &mut store.space,
            Change::Removed { .. }
            | Change::Cleared { .. }
            | Change::GroupExcluded { .. }
            | Change::Unreadable => continue,
        };
        *space = indexes
            .get(usize::from(*space))
            .copied()
            .unwrap_or(u16::MAX);
    }
}

/// An overflow gives an invalid index, so that the state refuses the command.
fn index(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use proto_model::{Endpoint, Extras, Medium, Profile, Rank, Timestamp};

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
