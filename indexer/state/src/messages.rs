//! Which messages of a command are applied, and where the command stops.

use proto_model::{Change, EngineHash, EventsCommand, Message, Outcome, SequenceGap};
use smallvec::SmallVec;

use crate::changes::ChangeApplier;
use crate::limits::StateLimits;
use crate::order::{OrderVerdict, PublisherPosition};
use crate::publisher::PublisherState;
use crate::table::PREFETCHED_BLOCKS;

/// Most changes have a block or two, and would wait for memory one after the other. So the first
/// blocks of the changes of several messages are prefetched together.
const PREFETCHED_MESSAGES: usize = 8;
const FIRST_BLOCKS: usize = 4;

/// Applies messages up to the first gap.
pub(crate) fn apply_messages(
    changes: &mut ChangeApplier<'_, '_>,
    command: &EventsCommand,
) -> Outcome {
    let mut outcome = Outcome::default();
    let mut upcoming = command.messages.chunks(PREFETCHED_MESSAGES);

    for (number, message) in command.messages.iter().enumerate() {
        if number.is_multiple_of(PREFETCHED_MESSAGES) {
            prefetch(changes.state, upcoming.next().unwrap_or_default());
        }

        let mut verdict = changes.state.position.judge(message);
        if verdict == OrderVerdict::Restart {
            changes.restart(message);
            outcome.restarted = true;
            // A new incarnation begins with sequence 0, whatever came before.
            verdict = match message.sequence {
                0 => OrderVerdict::Apply,
                _ => OrderVerdict::Gap,
            };
        }

        match verdict {
            OrderVerdict::Apply => {
                changes.message(message);
                changes.state.is_unconfirmed = false;
                outcome.applied += 1;
            }
            OrderVerdict::Duplicate => {
                // A replay begins with the newest message that the state has.
                let state = &mut changes.state;
                if message.sequence + 1 == state.position.next {
                    state.is_unconfirmed = false;
                }
                outcome.duplicates += 1;
            }
            OrderVerdict::Stale => outcome.stale += 1,
            OrderVerdict::Gap | OrderVerdict::Restart => {
                outcome.gap = Some(SequenceGap {
                    expected: changes.state.position.next,
                    found: message.sequence,
                });
                break;
            }
        }
    }
    outcome
}

fn prefetch(state: &PublisherState, messages: &[Message]) {
    let mut held = SmallVec::<EngineHash, PREFETCHED_BLOCKS>::new();

    for change in messages.iter().flat_map(|message| &message.changes) {
        match change {
            Change::Stored { parent, blocks, .. } => {
                if let Some(parent) = parent {
                    held.push(*parent);
                }
                for block in blocks.iter().take(FIRST_BLOCKS) {
                    state.table.prefetch_hash(block.hash.0);
                }
            }
            Change::Removed { hashes, .. } => {
                if let Some(first) = hashes.first() {
                    held.push(*first);
                }
                for hash in hashes.iter().take(FIRST_BLOCKS) {
                    state.table.prefetch_hash(hash.0);
                }
            }
            _ => {}
        }
    }

    state.table.prefetch_held(&held);
}

/// The outcome for an unknown publisher if none of its messages can be applied: then the
/// publisher stays unknown.
pub(crate) fn outcome_if_unknown(command: &EventsCommand) -> Option<Outcome> {
    let mut outcome = Outcome::default();
    for message in &command.messages {
        match PublisherPosition::default().judge(message) {
            OrderVerdict::Apply => return None,
            OrderVerdict::Duplicate => outcome.duplicates += 1,
            OrderVerdict::Stale => outcome.stale += 1,
            OrderVerdict::Gap | OrderVerdict::Restart => {
                outcome.gap = Some(SequenceGap {
                    expected: 0,
                    found: message.sequence,
                });
                break;
            }
        }
    }
    Some(outcome)
}

/// Whether every index names a space, and the publisher may have all of them. Under rules with
/// learning, a space too many costs only its own blocks.
pub(crate) fn spaces_fit(
    command: &EventsCommand,
    state: Option<&PublisherState>,
    limits: &StateLimits,
) -> bool {
    let named = command.spaces.len();
    let known = state.map_or(0, |state| state.spaces.len());

    // Counting the new spaces takes time, and matters only near the limit.
    if !limits.supports_learning()
        && known + named > limits.spaces()
        && known + new_spaces(command, state) > limits.spaces()
    {
        return false;
    }

    command
        .messages
        .iter()
        .flat_map(|message| &message.changes)
        .all(|change| match change {
            Change::Stored { space, .. } | Change::StoredByHash { space, .. } => {
                usize::from(*space) < named
            }
            Change::StoredInGroup(store) => usize::from(store.space) < named,
            Change::Removed { .. }
            | Change::Cleared { .. }
            | Change::GroupExcluded { .. }
            | Change::Unreadable => true,
        })
}

/// The number of the command's distinct spaces that the publisher does not have yet.
fn new_spaces(command: &EventsCommand, state: Option<&PublisherState>) -> usize {
    let is_new = |space: &&_| state.is_none_or(|state| state.space_index(space).is_none());
    let mut new: Vec<_> = command.spaces.iter().filter(is_new).collect();
    new.sort_unstable();
    new.dedup();
    new.len()
}
