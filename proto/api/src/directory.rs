//! Listings for operators: endpoints, models and sizes.

use proto_model::{KeySpace, Medium, PublisherStatus, Revision};

use crate::{ReplicaState, StoreStanding, v1};

/// One endpoint and rank, with what it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointInfo {
    /// Includes the publisher's name.
    pub status: PublisherStatus,
    /// Blocks held, in the order of [`Medium::ALL`].
    pub blocks: [u64; Medium::ALL.len()],
    /// The key spaces that it has stored blocks in.
    pub spaces: Vec<KeySpace>,
}

/// One model as the index and the configuration know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelInfo {
    pub name: String,
    /// Endpoints times ranks that serve it.
    pub publishers: u64,
    /// The key spaces seen or configured.
    pub spaces: Vec<KeySpace>,
    /// Whether the scorer can tokenise text for the model.
    pub tokenizer: bool,
    /// Why the tokenizer or chat template could not be loaded.
    pub tokenizer_error: Option<String>,
    /// The hub commit of tokenizer and template, if they come from the hub.
    pub commit: Option<String>,
    /// How the token ids of a request differed from an engine's.
    pub token_difference: Option<String>,
}

/// Sizes and freshness of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatsInfo {
    /// The last revision applied; 0 where several stores are followed.
    pub revision: Revision,
    /// Milliseconds since the last message from the store; with several stores, the maximum.
    pub age_ms: u64,
    /// With several stores, stale unless all are live.
    pub state: ReplicaState,
    pub publishers: u64,
    pub memberships: u64,
    pub blocks: u64,
    /// Approximate memory of the index.
    pub bytes: u64,
    pub models: Vec<ModelInfo>,
    pub resets: u64,
    pub version: String,
    /// Each store, where several are followed; else empty.
    pub stores: Vec<StoreStats>,
    /// Memberships left out because the index's memory is full.
    pub left_out: u64,
    /// Why the only store is unreachable; `None` while it is reachable.
    pub trouble: Option<String>,
}

/// The part of the index that comes from one store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreStats {
    /// The store's name and freshness.
    pub standing: StoreStanding,
    pub publishers: u64,
    pub memberships: u64,
    pub blocks: u64,
    /// Approximate memory of the index.
    pub bytes: u64,
    pub resets: u64,
    /// Why the store is unreachable; `None` while it is reachable.
    pub trouble: Option<String>,
}

impl From<&EndpointInfo> for v1::EndpointInfo {
    fn from(info: &EndpointInfo) -> Self {
        let status = &info.status;
        let [gpu, cpu, disk, remote] = info.blocks;
        Self {
            cluster: status.publisher.endpoint.cluster().to_owned(),
            address: status.publisher.endpoint.address().to_owned(),
            rank: status.publisher.rank.0,
            model: status.model.clone(),
            trust: v1::Trust::from(status.cursor.trust).into(),
            incarnation: status.cursor.incarnation.0,
            next_sequence: status.cursor.next,
            last_event_us: status.cursor.timestamp.0,
            blocks: Some(v1::MediumBlocks {
                gpu,
                cpu,
                disk,
                remote,
            }),
            parked: status.parked,
            lost: status.lost,
            spaces: info.spaces.iter().map(Into::into).collect(),
        }
    }
}

impl From<&ModelInfo> for v1::ModelInfo {
    fn from(info: &ModelInfo) -> Self {
        Self {
            name: info.name.clone(),
            publishers: info.publishers,
            spaces: info.spaces.iter().map(Into::into).collect(),
            tokenizer: info.tokenizer,
            tokenizer_error: info.tokenizer_error.clone().unwrap_or_default(),
            commit: info.commit.clone().unwrap_or_default(),
            token_difference: info.token_difference.clone().unwrap_or_default(),
        }
    }
}

impl From<&StatsInfo> for v1::StatsResponse {
    fn from(info: &StatsInfo) -> Self {
        Self {
            revision: info.revision.0,
            age_ms: info.age_ms,
            state: v1::ReplicaState::from(info.state).into(),
            publishers: info.publishers,
            memberships: info.memberships,
            blocks: info.blocks,
            bytes: info.bytes,
            models: info.models.iter().map(Into::into).collect(),
            resets: info.resets,
            version: info.version.clone(),
            stores: info.stores.iter().map(Into::into).collect(),
            left_out: info.left_out,
            trouble: info.trouble.clone().unwrap_or_default(),
        }
    }
}

impl From<&StoreStats> for v1::StoreStats {
    fn from(stats: &StoreStats) -> Self {
        Self {
            standing: Some((&stats.standing).into()),
            publishers: stats.publishers,
            memberships: stats.memberships,
            blocks: stats.blocks,
            bytes: stats.bytes,
            resets: stats.resets,
            trouble: stats.trouble.clone().unwrap_or_default(),
        }
    }
}
