//! Blocks that the suite appends itself, so that it knows which revision acknowledged each.
//!
//! Message `n` of such a publisher stores a unique chain of two blocks and removes the chain of
//! message `n - WINDOW`. The acknowledgements determine what a scorer must answer at a revision:
//!
//! ```text
//!  revision ──────┬────────────────┬──────────┬────────▶
//!       stored is acknowledged   removal    removal is
//!                                is sent    acknowledged
//!   may be there  │   must be there │ may be │  must not be there
//! ```

use std::sync::Arc;

use loadtest_engines::{BLOCK_SIZE, Prompt};
use parking_lot::Mutex;
use prost::Message;
use proto_api::AppendRequest;
use proto_api::v1::change::Change as ChangeKind;
use proto_api::v1::command::Command as CommandKind;
use proto_api::v1::{
    Change, Command, EngineMessage, Events, Medium, Profile, PublisherName, Removed, Space, Stored,
};
use simulator::unix_time;

pub(crate) const MODEL: &str = "chaos-chains";

/// Messages after which a chain is removed.
pub(crate) const WINDOW: u64 = 48;

/// Blocks per chain.
pub(crate) const BLOCKS: u32 = 2;

/// An `AppendRequest`, to be encoded as any other client would.
#[derive(Clone, PartialEq, prost::Message)]
struct RawAppendRequest {
    #[prost(message, repeated, tag = "1")]
    commands: Vec<Command>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ChainWriteRecord {
    /// The revision that acknowledged it.
    pub(crate) stored: Option<u64>,
    /// Whether its removal has been sent.
    pub(crate) removing: bool,
    /// The revision that acknowledged its removal.
    pub(crate) removed: Option<u64>,
}

impl ChainWriteRecord {
    /// Whether an answer at `revision` is right to report the chain as `held` or not. The answer
    /// must be older than this record.
    pub(crate) fn allows(&self, revision: u64, held: bool) -> bool {
        if held {
            self.removed.is_none_or(|removed| revision < removed)
        } else {
            self.removing || self.stored.is_none_or(|stored| revision < stored)
        }
    }
}

/// All chains of one publisher.
#[derive(Clone)]
pub(crate) struct PublisherChainRecords {
    publisher: u32,
    records: Arc<Mutex<Vec<ChainWriteRecord>>>,
}

impl PublisherChainRecords {
    pub(crate) fn new(publisher: u32) -> Self {
        Self {
            publisher,
            records: Arc::default(),
        }
    }

    pub(crate) fn address(&self) -> String {
        format!("10.200.0.{}:9000", self.publisher)
    }

    /// Messages sent, acknowledged or not.
    pub(crate) fn len(&self) -> u64 {
        self.records.lock().len() as u64
    }

    pub(crate) fn get(&self, number: u64) -> Option<ChainWriteRecord> {
        self.records.lock().get(number as usize).copied()
    }

    /// The chains that must be in the index once no append is in flight.
    pub(crate) fn held(&self) -> Vec<u64> {
        let records = self.records.lock();
        let held = (0..).zip(records.iter());
        held.filter(|(_, chain)| chain.stored.is_some() && !chain.removing)
            .map(|(number, _)| number)
            .collect()
    }

    pub(crate) fn prompt(&self, number: u64) -> Prompt {
        let number = u32::try_from(number).unwrap_or(u32::MAX);
        Prompt::unique(3_000_000_000 + self.publisher * 10_000_000 + number, BLOCKS)
    }

    /// Notes that message `number` is about to be sent, and builds it.
    pub(crate) fn begin(&self, number: u64) -> AppendRequest {
        let mut records = self.records.lock();
        if records.len() <= number as usize {
            records.resize(number as usize + 1, ChainWriteRecord::default());
        }
        if let Some(old) = number.checked_sub(WINDOW) {
            records[old as usize].removing = true;
        }
        drop(records);
        self.request(number)
    }

    /// Notes the acknowledgement of message `number`.
    pub(crate) fn acknowledged(&self, number: u64, revision: u64) {
        let mut records = self.records.lock();
        records[number as usize].stored = Some(revision);
        if let Some(old) = number.checked_sub(WINDOW) {
            records[old as usize].removed = Some(revision);
        }
    }

    /// How many were acknowledged from `number` on.
    pub(crate) fn acknowledged_from(&self, number: u64) -> usize {
        let records = self.records.lock();
        let later = records.iter().skip(number as usize);
        later.filter(|chain| chain.stored.is_some()).count()
    }

    fn request(&self, number: u64) -> AppendRequest {
        let mut changes = Vec::new();
        if let Some(old) = number.checked_sub(WINDOW) {
            changes.push(ChangeKind::Removed(Removed {
                medium: Medium::Gpu.into(),
                group: 0,
                hashes: hashes(old),
            }));
        }
        changes.push(ChangeKind::Stored(Stored {
            space: 0,
            medium: Medium::Gpu.into(),
            group: 0,
            parent: None,
            hashes: hashes(number),
            locals: self.prompt(number).local_hashes(),
        }));
        let wrap = |change| Change {
            change: Some(change),
        };
        let message = EngineMessage {
            sequence: number,
            timestamp_us: unix_time().as_micros() as u64,
            stream: Vec::new(),
            changes: changes.into_iter().map(wrap).collect(),
        };
        let events = Events {
            publisher: Some(PublisherName {
                cluster: "default".to_owned(),
                address: self.address(),
                rank: 0,
            }),
            model: MODEL.to_owned(),
            spaces: vec![Space {
                profile: Profile::Content.into(),
                model: MODEL.to_owned(),
                block_size: BLOCK_SIZE as u32,
                ..Default::default()
            }],
            messages: vec![message],
        };
        let batch = RawAppendRequest {
            commands: vec![Command {
                command: Some(CommandKind::Events(events)),
            }],
        };
        AppendRequest::from_bytes(batch.encode_to_vec().into())
    }
}

/// The engine hashes of a chain.
fn hashes(number: u64) -> Vec<u64> {
    (0..u64::from(BLOCKS))
        .map(|block| number << 8 | block | 1 << 63)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_chain_must_be_visible_from_its_revision_on() {
        let chains = PublisherChainRecords::new(0);
        chains.begin(0);
        assert!(chains.get(0).unwrap().allows(100, false));
        chains.acknowledged(0, 100);
        let acknowledged = chains.get(0).unwrap();
        assert!(acknowledged.allows(99, false));
        assert!(!acknowledged.allows(100, false));
        assert!(acknowledged.allows(100, true));
    }

    #[test]
    fn removed_chain_must_be_invisible_from_its_revision_on() {
        let chains = PublisherChainRecords::new(0);
        for number in 0..WINDOW {
            chains.begin(number);
            chains.acknowledged(number, 100 + number);
        }

        chains.begin(WINDOW);
        let removing = chains.get(0).unwrap();
        assert!(removing.allows(200, true));
        assert!(removing.allows(200, false));

        chains.acknowledged(WINDOW, 300);
        let gone = chains.get(0).unwrap();
        assert!(!gone.allows(300, true));
        assert!(gone.allows(299, true));
        assert_eq!(chains.held(), (1..=WINDOW).collect::<Vec<_>>());
    }
}
