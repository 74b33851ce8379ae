//! A client that appends numbered messages of one publisher, and repeats each until it is
//! acknowledged.

use std::sync::Arc;
use std::time::Duration;

use indexer_store::IndexWriter;
use parking_lot::Mutex;
use proto_model::{
    Batch, Change, Command, Endpoint, EngineHash, EventsCommand, Extras, KeySpace, LocalHash,
    Medium, Message, Profile, Publisher, Rank, Revision, StoredBlock, Timestamp,
};
use tokio::time::{sleep, timeout};

use super::disk::MountedVolume;
use super::host::world;
use crate::store::RaftStore;

/// As one attempt of the store's client.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Writer {
    /// The processes that it may append at.
    pub(super) nodes: Vec<(Arc<RaftStore>, Arc<MountedVolume>)>,
    /// The revision at which each message was acknowledged.
    pub(super) acknowledged: Vec<Revision>,
    /// The number of messages after which it waits.
    pub(super) limit: usize,
    /// The longest pause between two messages.
    pub(super) pause_ms: u64,
}

/// Appends for ever.
pub(super) async fn write(writer: Arc<Mutex<Writer>>) {
    loop {
        let (next, leader) = {
            let mut writer = writer.lock();
            writer.nodes.retain(|(_, mount)| !mount.dead.is_cancelled());
            let next = writer.acknowledged.len();
            // Deposed leaders that do not know it are among these.
            let mut leaders = Vec::new();
            if next < writer.limit {
                leaders.extend(writer.nodes.iter().filter(|(store, _)| store.leads()));
            }
            let drawn = world().draw(0..=leaders.len().max(1) as u64 - 1) as usize;
            (next as u64, leaders.get(drawn).copied().cloned())
        };

        let mut appended = None;
        if let Some((store, mount)) = leader {
            let answer = timeout(APPEND_TIMEOUT, store.append(&message(next))).await;
            if !mount.dead.is_cancelled() {
                appended = answer.ok();
            }
        }

        let pause = match appended {
            Some(Ok(appended)) => {
                writer.lock().acknowledged.push(appended.revision);
                world().count("append acknowledged");
                0..=writer.lock().pause_ms
            }
            _ => 100..=200,
        };
        sleep(world().millis(pause)).await;
    }
}

/// Stores one block.
fn message(sequence: u64) -> Batch {
    let stored = Change::Stored {
        space: 0,
        medium: Medium::Gpu,
        group: 0,
        parent: None,
        blocks: vec![StoredBlock {
            hash: EngineHash(sequence + 1),
            local: LocalHash(sequence + 1),
        }],
    };

    let command = EventsCommand {
        publisher: Publisher {
            endpoint: Endpoint::new("simulation", "engine:8000").expect("a valid address"),
            rank: Rank(0),
        },
        model: "model".to_owned(),
        spaces: vec![KeySpace {
            profile: Profile::Content,
            model: "model".to_owned(),
            lora: None,
            block_size: 16,
            extras: Extras::Published,
        }],
        messages: vec![Message {
            sequence,
            timestamp: Timestamp(sequence + 1),
            stream: None,
            changes: vec![stored],
        }],
    };

    Batch {
        commands: vec![Command::Events(command)],
    }
}
