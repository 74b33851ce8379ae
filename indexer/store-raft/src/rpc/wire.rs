//! Encodes and decodes messages between nodes.
//!
//! Batches are sent in their log encoding. Everything else is in postcard, which writes no names, so
//! every message carries a version. openraft's types are sent as they are where they have the layout
//! of that version, and this module defines the others.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use proto_api::v1;
use proto_model::Revision;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::types::{
    ClusterId, Entry, EntryPayload, LogId, Membership, Proposal, SnapshotMeta, TypeConfig, Vote,
    entry_weight, next_index,
};

/// The version of all postcard payloads. Nodes of different versions refuse each other.
pub(crate) const VERSION: u32 = 3;

/// The largest message accepted; well above an entry with the largest batch.
pub(crate) const MESSAGE_BYTES_MAX: usize = 40 << 20;

/// Bytes of entries in one message, unless one entry alone is larger.
pub(crate) const APPEND_BYTES: usize = 4 << 20;

/// An append request without its batches.
#[derive(Debug, Serialize, Deserialize)]
struct AppendHead {
    vote: Vote,
    prev_log_id: Option<LogId>,
    leader_commit: Option<LogId>,
    entries: Vec<EntryHead>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EntryHead {
    log_id: LogId,
    kind: EntryKind,
}

#[derive(Debug, Serialize, Deserialize)]
enum EntryKind {
    Blank,
    Membership(Membership),
    Begin {
        cluster: ClusterId,
        revision: Revision,
    },
    /// The entry takes this many of the message's batches.
    Batches(u32),
}

/// The answer to an append request. It does not repeat the log ids of the request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendEntriesResponse {
    Success,
    /// The entries up to this one were accepted. No release sends this.
    PartialSuccess(Option<LogId>),
    /// The receiver lacks the entry before the request's.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendEntriesResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendEntriesResponse {
    /// What this answer says of a message with the entries after `previous`, up to `last`.
    pub(crate) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        match (self, previous) {
            (Self::Success, _) => Ok(Ok(last)),
            (Self::PartialSuccess(accepted), _) if (previous..=last).contains(&accepted) => {
                Ok(Ok(accepted))
            }
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Self::PartialSuccess(_) | Self::Conflict, _) => Err(Status::invalid_argument(
                "the answer does not fit the request",
            )),
        }
    }
}

/// openraft's request. Its field for leadership transfers travels in `RaftCall`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
}

impl VoteRequest {
    pub(crate) fn new(vote: Vote, last_log_id: Option<LogId>) -> Self {
        Self { vote, last_log_id }
    }
}

/// The first message of a snapshot; the pieces follow.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) revision: Revision,
}

/// Encodes an append request with as many entries as fit into `bytes`, but at least one. If entries
/// were left out, also returns the id of the last one included.
pub(crate) fn append_request(
    header: v1::RaftHeader,
    request: AppendEntriesRequest<TypeConfig>,
    bytes: usize,
    quorum_age_ms: Option<u64>,
) -> (v1::RaftAppendRequest, Option<LogId>) {
    let mut entries = Vec::with_capacity(request.entries.len());
    let mut batches = Vec::new();
    let mut size = 0;
    let mut cut = None;
    for entry in request.entries {
        let entry_bytes = entry_weight(&entry);
        if size > 0 && size + entry_bytes > bytes {
            cut = entries.last().map(|entry: &EntryHead| entry.log_id);
            break;
        }
        size += entry_bytes;

        let kind = match entry.payload {
            EntryPayload::Blank => EntryKind::Blank,
            EntryPayload::Membership(membership) => EntryKind::Membership(membership),
            EntryPayload::Normal(Proposal::Begin { cluster, revision }) => {
                EntryKind::Begin { cluster, revision }
            }
            EntryPayload::Normal(Proposal::Batches(mut of_entry)) => {
                let count = u32::try_from(of_entry.len()).unwrap_or(u32::MAX);
                batches.append(&mut of_entry);
                EntryKind::Batches(count)
            }
        };
        entries.push(EntryHead {
            log_id: entry.log_id,
            kind,
        });
    }

    let head = AppendHead {
        vote: request.vote,
        prev_log_id: request.prev_log_id,
        leader_commit: request.leader_commit,
        entries,
    };
    let message = v1::RaftAppendRequest {
        header: Some(header),
        payload: encode(&head),
        batches,
        quorum_age_ms,
    };
    (message, cut)
}

/// Decodes an append request.
pub(crate) fn append_entries(
    payload: &[u8],
    batches: Vec<Bytes>,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let head: AppendHead = decode(payload)?;
    let mut batches = batches.into_iter();
    let mut entries = Vec::with_capacity(head.entries.len());

    // openraft relies on this.
    let indexes = head.entries.iter().map(|entry| entry.log_id.index);
    let first = next_index(head.prev_log_id.as_ref());
    if !indexes.eq((first..=u64::MAX).take(head.entries.len())) {
        return Err(Status::invalid_argument(
            "the entries do not follow each other",
        ));
    }

    // Such entries would come from a log that a later leader has rewritten.
    let ids = head.entries.iter().map(|entry| entry.log_id);
    let leaders = head
        .prev_log_id
        .into_iter()
        .chain(ids)
        .map(|id| id.leader_id);
    if !leaders.chain([head.vote.leader_id]).is_sorted() {
        return Err(Status::invalid_argument(
            "the entries are not from the log of this vote's leader",
        ));
    }

    for entry in head.entries {
        let payload = match entry.kind {
            EntryKind::Blank => EntryPayload::Blank,
            EntryKind::Membership(membership) => EntryPayload::Membership(membership),
            EntryKind::Begin { cluster, revision } => {
                EntryPayload::Normal(Proposal::Begin { cluster, revision })
            }
            EntryKind::Batches(count) => {
                let of_entry: Vec<Bytes> = batches.by_ref().take(count as usize).collect();
                if of_entry.len() != count as usize {
                    return Err(Status::invalid_argument("fewer batches than announced"));
                }
                EntryPayload::Normal(Proposal::Batches(of_entry))
            }
        };
        entries.push(Entry {
            log_id: entry.log_id,
            payload,
        });
    }

    if batches.next().is_some() {
        return Err(Status::invalid_argument("more batches than announced"));
    }
    Ok(AppendEntriesRequest {
        vote: head.vote,
        prev_log_id: head.prev_log_id,
        leader_commit: head.leader_commit,
        entries,
    })
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    // Plain data of known length: postcard cannot fail.
    let bytes = postcard::to_vec(value).expect("plain data encodes");
    Bytes::from(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    postcard::from_bytes(bytes)
        .map_err(|error| Status::invalid_argument(format!("payload cannot be read: {error}")))
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::types::LeaderId;

    fn log_id(index: u64) -> LogId {
        LogId::new(LeaderId::new(3, 1), index)
    }

    fn entry(index: u64, payload: EntryPayload) -> Entry {
        Entry {
            log_id: log_id(index),
            payload,
        }
    }

    fn batches(sizes: &[usize]) -> EntryPayload {
        let batches = sizes.iter().map(|size| Bytes::from(vec![7; *size]));
        EntryPayload::Normal(Proposal::Batches(batches.collect()))
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let begin = Proposal::Begin {
            cluster: ClusterId(9),
            revision: Revision(1024),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(log_id(4)),
            leader_commit: Some(log_id(2)),
            entries: vec![
                entry(5, EntryPayload::Blank),
                entry(6, EntryPayload::Normal(begin)),
                entry(7, batches(&[10, 0, 300])),
                entry(8, batches(&[])),
                entry(9, batches(&[5_000])),
            ],
        }
    }

    fn there_and_back(bytes: usize) -> (Vec<Entry>, Option<LogId>) {
        let header = v1::RaftHeader::default();
        let (message, cut) = append_request(header, request(), bytes, Some(1));
        let read = append_entries(&message.payload, message.batches).expect("read");
        assert_eq!(read.vote, request().vote);
        assert_eq!(read.prev_log_id, request().prev_log_id);
        assert_eq!(read.leader_commit, request().leader_commit);
        (read.entries, cut)
    }

    #[test]
    fn append_request_round_trips() {
        let (entries, cut) = there_and_back(1 << 20);
        assert_eq!(cut, None);
        assert_eq!(entries, request().entries);
    }

    #[test]
    fn append_request_is_cut_at_the_size_limit() {
        let (entries, cut) = there_and_back(2_000);
        assert_eq!(cut, Some(log_id(8)));
        assert_eq!(entries, request().entries[..4]);
    }

    #[test]
    fn append_request_carries_at_least_one_entry() {
        let (entries, cut) = there_and_back(1);
        assert_eq!(cut, Some(log_id(5)));
        assert_eq!(entries.len(), 1);
    }

    #[test]
    fn entries_with_a_hole_are_refused() {
        for missing in [0, 2] {
            let mut request = request();
            request.entries.remove(missing);

            let (message, _) = append_request(v1::RaftHeader::default(), request, 1 << 20, None);
            assert!(append_entries(&message.payload, message.batches).is_err());
        }
    }

    #[test]
    fn entries_are_refused_unless_they_can_be_from_the_log_of_the_votes_leader() {
        // The vote is that of node 1 in term 3.
        for (leaders, is_accepted) in [
            ([(1, 2), (2, 3), (3, 1)], true),
            ([(2, 3), (2, 3), (2, 3)], true),
            ([(2, 3), (3, 1), (4, 2)], false),
            ([(2, 3), (3, 2), (3, 2)], false),
            ([(3, 1), (2, 3), (2, 3)], false),
        ] {
            let [previous, first, second] = leaders.map(|(term, node)| LeaderId::new(term, node));
            let mut request = request();
            request.prev_log_id = Some(LogId::new(previous, 4));
            request.entries.truncate(2);
            request.entries[0].log_id.leader_id = first;
            request.entries[1].log_id.leader_id = second;

            let (message, _) = append_request(v1::RaftHeader::default(), request, 1 << 20, None);
            let read = append_entries(&message.payload, message.batches);
            assert_eq!(read.is_ok(), is_accepted, "{leaders:?}");
        }
    }

    #[test]
    fn append_response_acknowledges_only_entries_that_were_sent() {
        use AppendEntriesResponse::{Conflict, PartialSuccess, Success};
        let id = |index| Some(log_id(index));
        let conflict = AppendError::Conflict {
            log_id: log_id(4),
            hint: None,
        };

        for (response, previous, expected) in [
            (Success, id(4), Some(Ok(id(8)))),
            (PartialSuccess(id(6)), id(4), Some(Ok(id(6)))),
            (PartialSuccess(id(3)), id(4), None),
            (PartialSuccess(id(9)), id(4), None),
            (Conflict, id(4), Some(Err(conflict))),
            (Conflict, None, None),
        ] {
            assert_eq!(response.into_result(previous, id(8)).ok(), expected);
        }
    }

    #[test]
    fn wrong_numbers_of_batches_are_refused() {
        let header = v1::RaftHeader::default();
        let (message, _) = append_request(header, request(), 1 << 20, None);
        let fewer = message.batches[1..].to_vec();
        assert!(append_entries(&message.payload, fewer).is_err());
        let mut more = message.batches.clone();
        more.push(Bytes::new());
        assert!(append_entries(&message.payload, more).is_err());
        assert!(append_entries(&message.payload[1..], message.batches).is_err());
    }
}
