//! The blocks that publishers have announced since they last lost KV events.
//!
//! The lost events may have included evictions, so an older block of the index may be gone. A block
//! that was announced afterwards is cached until an event removes it.
//!
//! Only publishers in profile `engine` whose trust is below `exact` have a record. The record keeps
//! one key for about every 16 tokens, in 10 to 21 bytes. A snapshot does not say when a block was
//! announced, so a replica that loads one begins with empty records. That rests on the snapshot's order:
//! a record begins with its publisher's status, which follows the blocks.

use hashbrown::{HashMap, HashSet};
use proto_model::{BlockKey, Holder, Medium, Profile, PublisherStatus, Trust};

use crate::directory::KnownPublisher;

/// Of smaller blocks, only a sample is recorded.
const TOKENS_PER_SAMPLE: u32 = 16;

#[derive(Debug, Default)]
pub struct BlocksSinceLoss {
    records: HashMap<Holder, RecordSinceLoss>,
}

#[derive(Debug)]
struct RecordSinceLoss {
    /// As in the publisher's last status.
    lost: u64,
    trust: Trust,
    /// `None` if the publisher's blocks are not recorded.
    block_size: Option<u32>,
    has_missed_evictions: bool,
    on_gpu: HashSet<BlockKey>,
    on_cpu: HashSet<BlockKey>,
}

impl BlocksSinceLoss {
    /// Whether a block with this key is recorded when it is announced.
    #[inline]
    pub fn is_sampled(key: BlockKey, block_size: u32) -> bool {
        let blocks_per_sample = (TOKENS_PER_SAMPLE / block_size.max(1)).next_power_of_two();
        key.0 & u64::from(blocks_per_sample - 1) == 0
    }

    /// The holders whose blocks have this size and are recorded.
    pub fn holders(&self, block_size: u32) -> impl Iterator<Item = Holder> {
        let records = self.records.iter();
        records
            .filter(move |(_, record)| record.block_size == Some(block_size))
            .map(|(holder, _)| *holder)
    }

    /// Whether the holder has announced the block since its last loss, and still has that copy in GPU or
    /// host memory.
    pub fn contains(&self, holder: Holder, key: BlockKey) -> bool {
        let record = self.records.get(&holder);
        record.is_some_and(|record| record.on_gpu.contains(&key) || record.on_cpu.contains(&key))
    }

    /// Whether the holder's other blocks are in doubt. They are not if only its first events were missed.
    /// After a snapshot, this is known only of a holder that is still `suspect`.
    pub fn may_have_missed_evictions(&self, holder: Holder) -> bool {
        let record = self.records.get(&holder);
        record.is_some_and(|record| record.has_missed_evictions)
    }

    /// Follows a change of the publisher's status or key spaces.
    pub(crate) fn update(&mut self, known: &KnownPublisher) {
        let (Some(holder), Some(status)) = (known.holder, &known.status) else {
            return;
        };
        if status.cursor.trust == Trust::Exact {
            return self.remove(holder);
        }

        let entry = self.records.entry(holder);
        let record = entry.or_insert_with(|| RecordSinceLoss::new(status));
        let is_swept = known
            .learning
            .is_some_and(|learning| !learning.sweeping.is_empty());
        // An unreadable message or a possible restart is not counted as lost. Only the trust shows it, so it goes
        // unnoticed at a publisher that is `suspect` already. A sweep lowers the trust without a loss.
        let became_suspect = status.cursor.trust < Trust::Partial && record.trust >= Trust::Partial;
        if status.lost != record.lost || (became_suspect && !is_swept) {
            *record = RecordSinceLoss::new(status);
        }

        record.trust = status.cursor.trust;
        record.block_size = recorded_block_size(known);
    }

    pub(crate) fn remove(&mut self, holder: Holder) {
        self.records.remove(&holder);
    }

    pub(crate) fn note_stored(&mut self, holder: Holder, medium: Medium, keys: &[BlockKey]) {
        if let Some((recorded, sample)) = self.recorded_and_sample(holder, medium, keys) {
            recorded.extend(sample);
        }
    }

    pub(crate) fn note_removed(&mut self, holder: Holder, medium: Medium, keys: &[BlockKey]) {
        if let Some((recorded, sample)) = self.recorded_and_sample(holder, medium, keys) {
            for key in sample {
                recorded.remove(&key);
            }
        }
    }

    /// The holder's recorded keys on a medium, and those of `keys` that belong there.
    fn recorded_and_sample<'a>(
        &'a mut self,
        holder: Holder,
        medium: Medium,
        keys: &'a [BlockKey],
    ) -> Option<(&'a mut HashSet<BlockKey>, impl Iterator<Item = BlockKey>)> {
        let record = self.records.get_mut(&holder)?;
        let block_size = record.block_size?;
        let recorded = match medium {
            Medium::Gpu => &mut record.on_gpu,
            Medium::Cpu => &mut record.on_cpu,
            // A storage tier can have a block without its ancestors.
            Medium::Disk | Medium::Remote => return None,
        };

        let keys = keys.iter().copied();
        let sample = keys.filter(move |key| Self::is_sampled(*key, block_size));
        Some((recorded, sample))
    }
}

impl RecordSinceLoss {
    fn new(status: &PublisherStatus) -> Self {
        Self {
            lost: status.lost,
            trust: status.cursor.trust,
            block_size: None,
            has_missed_evictions: status.cursor.trust < Trust::Partial,
            on_gpu: HashSet::new(),
            on_cpu: HashSet::new(),
        }
    }
}

/// `None` for a publisher with several KV-cache groups, where a hit needs more than blocks.
fn recorded_block_size(known: &KnownPublisher) -> Option<u32> {
    let mut spaces = known.spaces.iter();
    let space = spaces.find(|space| space.profile == Profile::Engine)?;
    known.groups.layout.is_none().then_some(space.block_size)
}
