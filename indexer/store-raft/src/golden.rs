//! The bytes of messages of version 3, and values that the tests of stored formats share.
//!
//! Postcard writes no names. A field that openraft adds, drops or moves changes these bytes, and
//! nodes of different releases would misread each other. Other bytes need another
//! [`wire::VERSION`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;
use indexer_state::{ImagePiece, RunCopiesImage, RunImage};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use openraft::vote::RaftLeaderId;
use proto_api::v1::RaftHeader;
use proto_model::{
    Ancestry, BlockKey, CacheGroup, Change, Command, Configuration, DrainChange, DrainId,
    DrainRecord, DrainedEndpoint, Endpoint, EngineHash, GroupBlocksStored, GroupNeeds, HistoryId,
    Holder, Incarnation, IngestorId, Lease, LeaseRenewal, LeaseTerm, LeasedPublisher, LocalHash,
    Medium, Placement, Publisher, Rank, Revision, Rules, Scope, StoredBlock, Timestamp,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::leadership::elections::PreVoteAnswer;
use crate::rpc::wire::{self, AppendEntriesResponse, SnapshotHead, VoteRequest};
use crate::types::{
    ClusterId, DirectoryId, Entry, EntryPayload, LeaderId, LogId, Membership, Proposal, RaftNode,
    SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

/// Of term 3 and node 2: the bytes are `3, 2, index`.
pub(crate) fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(3, 2), index)
}

/// A joint configuration, with node 3 as a learner.
fn membership() -> Membership {
    let nodes = [1, 2, 3].map(|id| {
        let addr = format!("n:{id}");
        let directory = DirectoryId(10 + id);
        (id, RaftNode { addr, directory })
    });
    let voters = vec![BTreeSet::from([2]), BTreeSet::from([1, 2])];
    Membership::new(voters, BTreeMap::from(nodes)).expect("the voters are nodes")
}

pub(crate) const MEMBERSHIP: &[u8] = &[
    2, 1, 2, 2, 1, 2, // two sets of voters
    3, // three nodes: id, address, directory
    1, 3, b'n', b':', b'1', 11, // voter
    2, 3, b'n', b':', b'2', 12, // voter
    3, 3, b'n', b':', b'3', 13, // learner
];

/// Entries 5 to 8, one of each kind.
pub(crate) fn entries() -> [Entry; 4] {
    let begin = Proposal::Begin {
        cluster: ClusterId(9),
        revision: Revision(1024),
    };
    let batches = Proposal::Batches(vec![Bytes::from_static(b"abc"), Bytes::new()]);
    let payloads = [
        (5, EntryPayload::Blank),
        (6, EntryPayload::Membership(membership())),
        (7, EntryPayload::Normal(begin)),
        (8, EntryPayload::Normal(batches)),
    ];
    payloads.map(|(index, payload)| Entry {
        log_id: log_id(index),
        payload,
    })
}

/// A snapshot's metadata and its bytes. The id must survive: `recovery` reads the origin of the Raft
/// cluster from it.
pub(crate) fn snapshot_meta() -> (SnapshotMeta, Vec<u8>) {
    let id = "recovered-from-00000000000000ab";
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(8)),
        last_membership: StoredMembership::new(Some(log_id(6)), membership()),
        snapshot_id: id.to_owned(),
    };
    let bytes = [&[1, 3, 2, 8, 1, 3, 2, 6], MEMBERSHIP, &[31], id.as_bytes()];
    (meta, bytes.concat())
}

#[track_caller]
fn assert_bytes<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, bytes: &[u8]) {
    assert_eq!(wire::encode(value), bytes, "{value:?}");
    assert_eq!(&wire::decode::<T>(bytes).expect("read"), value);
}

#[test]
fn append_request_matches_golden_bytes() {
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: Vote::new_committed(3, 2),
        prev_log_id: Some(log_id(4)),
        leader_commit: Some(log_id(1)),
        entries: entries().into(),
    };
    let expected = [
        &[3, 2, 1, 1, 3, 2, 4, 1, 3, 2, 1, 4][..],
        &[3, 2, 5, 0],
        &[3, 2, 6, 1],
        MEMBERSHIP,
        &[3, 2, 7, 2, 9, 0x80, 8],
        &[3, 2, 8, 3, 2],
    ]
    .concat();

    let header = RaftHeader::default();
    let (message, _) = wire::append_request(header, request.clone(), wire::APPEND_BYTES, None);
    assert_eq!(message.payload, expected);
    assert_eq!(message.batches, ["abc", ""]);

    let read = wire::append_entries(&expected, message.batches).expect("read");
    assert_eq!(read.vote, request.vote);
    assert_eq!(read.prev_log_id, request.prev_log_id);
    assert_eq!(read.leader_commit, request.leader_commit);
    assert_eq!(read.entries, request.entries);
}

#[test]
fn append_responses_match_golden_bytes() {
    type Response = AppendEntriesResponse;
    assert_bytes(&Response::Success, &[0]);
    assert_bytes(&Response::PartialSuccess(Some(log_id(8))), &[1, 1, 3, 2, 8]);
    assert_bytes(&Response::Conflict, &[2]);
    assert_bytes(&Response::HigherVote(Vote::new(4, 2)), &[3, 4, 2, 0]);
}

#[test]
fn vote_messages_match_golden_bytes() {
    let vote = Vote::new(4, 2);
    let last = Some(log_id(8));
    assert_bytes(&VoteRequest::new(vote, last), &[4, 2, 0, 1, 3, 2, 8]);
    let refused = VoteResponse::<TypeConfig>::new(vote, last, false);
    assert_bytes(&refused, &[4, 2, 0, 0, 1, 3, 2, 8]);
    assert_bytes(
        &VoteResponse::<TypeConfig>::new(vote, None, true),
        &[4, 2, 0, 1, 0],
    );
}

/// `Canvass` and `StandForElection` both carry the end of the sender's log.
#[test]
fn pre_vote_and_leadership_transfer_match_golden_bytes() {
    assert_bytes(&Some(log_id(300)), &[1, 3, 2, 0xac, 2]);
    assert_bytes(&None::<LogId>, &[0]);
    assert_bytes(&PreVoteAnswer::Granted, &[0]);
    assert_bytes(&PreVoteAnswer::LeaderHeard, &[1]);
    assert_bytes(&PreVoteAnswer::LogBehind, &[2]);
}

#[test]
fn snapshot_head_and_response_match_golden_bytes() {
    let (meta, meta_bytes) = snapshot_meta();
    let head = SnapshotHead {
        vote: Vote::new_committed(3, 2),
        meta,
        cluster: Some(ClusterId(9)),
        revision: Revision(1024),
    };

    let expected = [&[3, 2, 1], &meta_bytes[..], &[1, 9, 0x80, 8]];
    assert_bytes(&head, &expected.concat());
    assert_bytes(&SnapshotResponse::<TypeConfig>::new(head.vote), &[3, 2, 1]);
}

/// What format 4 adds to entries and snapshots.
#[test]
fn configuration_matches_golden_bytes() {
    let configuration = Configuration {
        history: HistoryId(9),
        rules: Rules::SECOND,
        blocks: 300,
    };
    let batch = indexer_store::configuring(configuration, true);
    assert_bytes(&batch, &[1, 6, 9, 2, 0xac, 2, 1]);

    let piece = ImagePiece::Configured {
        configuration,
        hash: 77,
        unconfirmed: vec![Holder(5)],
    };
    assert_bytes(&piece, &[8, 9, 2, 0xac, 2, 77, 1, 5]);
}

/// What format 5 adds to snapshots.
#[test]
fn image_runs_match_golden_bytes() {
    let blocks = b"hash one key onehash two key two";
    let run = RunImage {
        space: 7,
        blocks: Bytes::from_static(blocks),
        heads: 1,
        shared: 2,
        copies: vec![RunCopiesImage {
            group: 4,
            medium: Medium::Gpu,
            count: 5,
            blocks: 3,
        }],
    };

    let expected = [&[11, 1, 7, 32], &blocks[..], &[1, 2, 1, 4, 0, 5, 3]];
    assert_bytes(&ImagePiece::Runs(vec![run]), &expected.concat());
}

/// What format 5 adds to entries and snapshots.
#[test]
fn drains_match_golden_bytes() {
    let record = DrainRecord {
        id: DrainId(9),
        began_at: Timestamp(5),
        cluster: "c".to_owned(),
        pool: "p".to_owned(),
        endpoint: DrainedEndpoint {
            name: "n".to_owned(),
            url: "u".to_owned(),
            address: "a".to_owned(),
            pod_uid: "i".to_owned(),
            listed_by: "l".to_owned(),
        },
    };
    let records: &[u8] = b"\x01\x09\x05\x01c\x01p\x01n\x01u\x01a\x01i\x01l";

    let command = Command::ChangeDrains(DrainChange {
        ended: vec![DrainId(4)],
        begun: vec![record.clone()],
    });
    assert_bytes(&command, &[&[7, 1, 4], records].concat());
    assert_bytes(&ImagePiece::Drains(vec![record]), &[&[9], records].concat());
    assert_bytes(&ImagePiece::EndedDrains(vec![DrainId(4)]), &[10, 1, 4]);
}

#[test]
fn restart_command_matches_golden_bytes() {
    let command = Command::Restart {
        publisher: Publisher {
            endpoint: Endpoint::new("c", "a").expect("a valid address"),
            rank: Rank(6),
        },
        incarnation: Incarnation(2),
    };
    assert_bytes(&command, b"\x09\x01c\x01a\x06\x02");
}

/// Leases came with format 5 too.
#[test]
fn lease_matches_golden_bytes() {
    let term = LeaseTerm {
        ingestor: IngestorId(9),
        number: 2,
        version: 3,
        renewed_at: Timestamp(5),
        heard_at: Timestamp(4),
        is_leaving: true,
    };
    let entry = LeasedPublisher {
        publisher: Publisher {
            endpoint: Endpoint::new("c", "a").expect("a valid address"),
            rank: Rank(6),
        },
        unheard_since: Some(Timestamp(1)),
    };
    let term_bytes: &[u8] = &[9, 2, 3, 5, 4, 1];
    let list_bytes: &[u8] = b"\x01\x01c\x01a\x06\x01\x01";

    let command = Command::RenewLease(LeaseRenewal {
        term,
        publishers: Some([entry.clone()].into()),
        ended: vec![(IngestorId(7), 8)],
    });
    assert_bytes(
        &command,
        &[&[8], term_bytes, &[1], list_bytes, &[1, 7, 8]].concat(),
    );

    let publishers = [entry].into();
    let piece = ImagePiece::Lease(Lease { term, publishers });
    assert_bytes(&piece, &[&[12], term_bytes, list_bytes].concat());
}

/// What format 6 adds to entries. Its snapshots are files like those in `testdata/store/format-5`.
#[test]
fn ancestry_answer_matches_golden_bytes() {
    let command = Command::Answer(Ancestry {
        publisher: Publisher {
            endpoint: Endpoint::new("c", "a").expect("a valid address"),
            rank: Rank(6),
        },
        scope: Scope(7),
        keys: vec![BlockKey(8)],
        hashes: vec![EngineHash(9)],
    });
    assert_bytes(&command, b"\x0a\x01c\x01a\x06\x07\x01\x08\x01\x09");
}

/// What format 7 adds to entries. Its snapshots are those of format 6.
#[test]
fn sweep_command_matches_golden_bytes() {
    let command = Command::Sweep(proto_model::Sweep {
        publisher: Publisher {
            endpoint: Endpoint::new("c", "a").expect("a valid address"),
            rank: Rank(6),
        },
        medium: Medium::Cpu,
        above: 7,
    });
    assert_bytes(&command, b"\x0b\x01c\x01a\x06\x01\x07");
}

#[test]
fn stored_in_group_change_matches_golden_bytes() {
    let change = Change::StoredInGroup(Box::new(GroupBlocksStored {
        space: 1,
        group: CacheGroup {
            number: 2,
            needs: GroupNeeds::Chunk(4),
        },
        parent: Some(EngineHash(5)),
        skipped: vec![LocalHash(6)],
        blocks: vec![StoredBlock {
            hash: EngineHash(7),
            local: LocalHash(8),
        }],
        placement: Placement::Inferred { span: 9 },
    }));

    assert_bytes(
        &change,
        b"\x06\x01\x02\x03\x04\x01\x05\x01\x06\x01\x07\x08\x01\x09",
    );
}
