//! Constructors of small batches.

use indexer_state::{State, StateLimits};
use proto_model::{
    Batch, BlockKey, Change, Command, ContentChainHasher, DrainChange, DrainId, DrainRecord,
    DrainedEndpoint, Endpoint, EngineHash, EventsCommand, Extras, IngestorId, KeySpace,
    LeaseRenewal, LeaseTerm, LeasedPublisher, LocalHash, Medium, Message, Profile, Publisher, Rank,
    RouteKind, RouteRecorded, Rules, StoredBlock, Timestamp,
};

/// The state of a new store.
pub(super) fn empty_state() -> State {
    State::new(StateLimits {
        rules: Rules::NEWEST,
        ..StateLimits::default()
    })
}

pub(super) fn publisher(number: u32) -> Publisher {
    let address = format!("10.1.{}.{}:8000", number / 256, number % 256);
    let endpoint = Endpoint::new("conformance", &address).expect("a valid address");
    Publisher {
        endpoint,
        rank: Rank(0),
    }
}

pub(super) fn space() -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: "model".to_owned(),
        lora: None,
        block_size: 16,
        extras: Extras::Published,
    }
}

pub(super) fn message(sequence: u64, timestamp: u64, changes: Vec<Change>) -> Message {
    Message {
        sequence,
        timestamp: Timestamp(timestamp),
        stream: None,
        changes,
    }
}

pub(super) fn events(publisher: &Publisher, messages: Vec<Message>) -> Command {
    Command::Events(EventsCommand {
        publisher: publisher.clone(),
        model: "model".to_owned(),
        spaces: vec![space()],
        messages,
    })
}

/// A request with these keys that was sent to the publisher.
pub(super) fn route(publisher: &Publisher, kind: RouteKind, keys: &[BlockKey]) -> RouteRecorded {
    RouteRecorded {
        publisher: publisher.clone(),
        kind,
        recorded_at: Timestamp(1_000),
        expires_at: (kind == RouteKind::Speculative).then_some(Timestamp(2_000)),
        capacity: 100,
        keys: keys.to_vec(),
    }
}

/// The keys of a prompt whose blocks have these hashes.
pub(super) fn keys(hashes: &[u64]) -> Vec<BlockKey> {
    let (scope, mut chain) = (space().scope(), ContentChainHasher::root());
    let values = hashes.iter().map(|hash| chain.push(LocalHash(*hash)));
    values.map(|value| scope.key(value)).collect()
}

pub(super) fn batch(commands: Vec<Command>) -> Batch {
    Batch { commands }
}

/// One message of one publisher that stores one block.
pub(super) fn one(number: u32, sequence: u64, timestamp: u64, hash: u64) -> Batch {
    let changes = vec![stored(None, &[hash])];
    batch(vec![events(
        &publisher(number),
        vec![message(sequence, timestamp, changes)],
    )])
}

/// Blocks whose local hash equals their engine hash.
pub(super) fn stored(parent: Option<u64>, hashes: &[u64]) -> Change {
    let block = |hash: &u64| StoredBlock {
        hash: EngineHash(*hash),
        local: LocalHash(*hash),
    };
    Change::Stored {
        space: 0,
        medium: Medium::Gpu,
        group: 0,
        parent: parent.map(EngineHash),
        blocks: hashes.iter().map(block).collect(),
    }
}

/// More than any store takes in one batch. It repeats one block, which is far cheaper than making
/// each.
pub(super) fn too_many_blocks() -> Change {
    let mut change = stored(None, &[u64::MAX]);
    if let Change::Stored { blocks, .. } = &mut change {
        *blocks = blocks.repeat(8_000_000);
    }
    change
}

pub(super) fn removed(hashes: &[u64]) -> Change {
    let hashes = hashes.iter().copied().map(EngineHash).collect();
    Change::Removed {
        medium: Medium::Gpu,
        group: 0,
        hashes,
    }
}

/// A drain of the pod `id`, whose time the store sets.
pub(super) fn drain_record(id: u64) -> DrainRecord {
    DrainRecord {
        id: DrainId(id),
        began_at: RouteRecorded::BY_STORE,
        cluster: "east".to_owned(),
        pool: "default/pool".to_owned(),
        endpoint: DrainedEndpoint {
            name: format!("default/pod-{id}"),
            url: "http://10.0.0.1:8000".to_owned(),
            address: "10.0.0.1:8000".to_owned(),
            pod_uid: format!("uid-{id}"),
            listed_by: "pool".to_owned(),
        },
    }
}

/// Ends the drains with the ids `ended`, and begins those with the ids `begun`.
#[must_use]
pub fn drains(ended: &[u64], begun: &[u64]) -> Batch {
    let change = DrainChange {
        ended: ended.iter().copied().map(DrainId).collect(),
        begun: begun.iter().copied().map(drain_record).collect(),
    };
    batch(vec![Command::ChangeDrains(change)])
}

/// A renewal whose list has version 1. Of its `publishers`, all but the first are heard.
#[must_use]
pub fn lease(ingestor: u64, number: u64, publishers: Option<u32>, ended: &[(u64, u64)]) -> Batch {
    let entry = |rank| LeasedPublisher {
        publisher: Publisher {
            endpoint: Endpoint::new("c", "leased:8000").expect("a valid address"),
            rank: Rank(rank),
        },
        unheard_since: (rank == 0).then_some(Timestamp(7)),
    };
    let ended = ended.iter().map(|&(id, number)| (IngestorId(id), number));

    batch(vec![Command::RenewLease(LeaseRenewal {
        term: LeaseTerm {
            ingestor: IngestorId(ingestor),
            number,
            version: 1,
            renewed_at: RouteRecorded::BY_STORE,
            heard_at: Timestamp(9),
            is_leaving: false,
        },
        publishers: publishers.map(|count| (0..count).map(entry).collect()),
        ended: ended.collect(),
    })])
}
