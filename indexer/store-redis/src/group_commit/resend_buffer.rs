//! This writer's latest acknowledged batches, kept in case Redis loses them.
//!
//! Redis replicates asynchronously, and Sentinel promotes a replica before it stops the old master.
//! So a failover loses the last writes, even a planned one. The next epoch says where the previous
//! one ended, and the writer appends its later batches again. To the state they look like those of
//! a slow second ingestor.

use std::collections::VecDeque;

use proto_model::{Command, Revision};

use super::{EncodedBatch, GROUP_BATCHES, GROUP_BYTES};
use crate::error::LinkError;
use crate::stored::decode_batch;

/// About ten seconds of 100,000 stored blocks a second.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct ResendBuffer {
    /// Encoded batches, oldest first.
    kept: VecDeque<(Revision, Vec<u8>)>,
    kept_bytes: usize,
    /// Batches that Redis has lost, oldest first.
    lost: VecDeque<Vec<u8>>,
}

impl ResendBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.kept.is_empty() && self.lost.is_empty()
    }

    pub(crate) fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(crate) fn keep(&mut self, revision: Revision, encoded: &EncodedBatch) {
        if !encoded.batch.commands.iter().any(is_worth_repeating) {
            return;
        }

        self.kept_bytes += weight(&encoded.payload);
        self.kept.push_back((revision, encoded.payload.clone()));

        while self.kept_bytes > BYTES_MAX
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.kept_bytes -= weight(&oldest);
        }
    }

    /// Marks the batches after `end` as lost, and returns their number.
    pub(crate) fn lose_after(&mut self, end: Revision) -> usize {
        let survivors = self.kept.partition_point(|(revision, _)| *revision <= end);
        let lost = self.kept.split_off(survivors);
        let count = lost.len();

        // These batches are older than any that an earlier failover left waiting.
        for (_, payload) in lost.into_iter().rev() {
            self.kept_bytes -= weight(&payload);
            self.lost.push_front(payload);
        }
        count
    }

    /// The oldest lost batches, as one group. They stay lost until [`Self::restored`].
    pub(crate) fn next_lost(&self) -> Result<Vec<EncodedBatch>, LinkError> {
        let mut group = Vec::new();
        let mut bytes = 0;
        for payload in self.lost.iter().take(GROUP_BATCHES) {
            group.push(EncodedBatch {
                batch: decode_batch(payload)?,
                payload: payload.clone(),
            });

            bytes += payload.len();
            if bytes >= GROUP_BYTES {
                break;
            }
        }
        Ok(group)
    }

    pub(crate) fn restored(&mut self, count: usize) {
        self.lost.drain(..count);
    }
}

fn weight(payload: &[u8]) -> usize {
    size_of::<(Revision, Vec<u8>)>() + payload.len()
}

/// Routes are hints, and one that is recorded again later would count as a new use. A lease is
/// renewed anyway. A lost answer leaves its question open, so scorers answer again. A command without
/// messages only reads a cursor.
fn is_worth_repeating(command: &Command) -> bool {
    if let Command::Events(events) = command {
        return !events.messages.is_empty();
    }

    !matches!(
        command,
        Command::RouteRecorded(_)
            | Command::Expire { .. }
            | Command::RenewLease(_)
            | Command::Sweep(_)
            | Command::Answer(_)
    )
}
