//! What comes out of the replicated state, for readers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    BlockKey, Cursor, DrainId, DrainRecord, EngineHash, Holder, IngestorId, KeySpace, Learning,
    LeaseTerm, LeasedPublisher, Medium, Publisher, Question, Rules, Source,
};

/// One change that a reader applies to its replica, in order.
///
/// A snapshot for readers is a sequence of deltas too: the ones that build the
/// replica from nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delta {
    /// A holder begins, empty. An earlier holder of the same publisher and source
    /// has been ended by a [`Delta::HolderEnded`] before this one.
    HolderBegan {
        holder: Holder,
        publisher: Publisher,
        /// The source of its memberships. A publisher has at most one holder per source at a time.
        source: Source,
    },
    /// All memberships of the holder are void.
    HolderEnded {
        /// Never used again.
        holder: Holder,
    },
    /// Blocks became available on a medium. Every key is new there: the state
    /// counts physical copies and reports only the first.
    Stored {
        holder: Holder,
        medium: Medium,
        /// The blocks; those of one engine event in prefix order.
        keys: Vec<BlockKey>,
    },
    /// The last copies of blocks on a medium are gone.
    Removed {
        holder: Holder,
        medium: Medium,
        keys: Vec<BlockKey>,
    },
    /// A publisher's cursor, trust or counters changed. It comes last, once for each command.
    Status(PublisherStatus),
    /// A publisher has begun to store blocks in a key space. The delta comes before the first
    /// key there. A group's space ends with the incarnation, and is repeated for each holder.
    Space(SpaceAnnounced),
    /// The publisher has neither events nor routes left. Its holders were ended by earlier deltas.
    PublisherRemoved { publisher: Publisher },
    /// An operator has drained an endpoint.
    DrainBegan(Box<DrainRecord>),
    /// A drain that was in force has ended.
    DrainEnded { id: DrainId },
    /// An ingestor's lease has begun or was renewed.
    LeaseRenewed {
        term: LeaseTerm,
        /// `None` if the list has not changed.
        publishers: Option<Arc<[LeasedPublisher]>>,
    },
    /// Another ingestor answers for the publishers of this lease.
    LeaseEnded { ingestor: IngestorId },
    /// The question is open until it is closed, or its publisher is removed.
    QuestionAsked(Box<Question>),
    /// The question was answered or given up. It may be asked again.
    QuestionClosed {
        publisher: Publisher,
        parent: EngineHash,
    },
    /// Replaces what was known of the publisher's recovery.
    Learning {
        publisher: Publisher,
        /// `None` if there is nothing to recover from.
        learning: Option<Learning>,
    },
    /// The publisher has no blocks left in a key space, or the space has ceased to describe its layout.
    SpaceEnded(SpaceAnnounced),
}

impl Delta {
    /// The oldest rules whose readers know this kind of delta.
    #[must_use]
    pub fn rules_needed(&self) -> Rules {
        match self {
            // Older readers would take an inner space for one of blocks.
            Self::Space(announced) if announced.space.anchor().is_some() => Rules::FOURTH,
            Self::HolderBegan { .. }
            | Self::HolderEnded { .. }
            | Self::Stored { .. }
            | Self::Removed { .. }
            | Self::Status(_)
            | Self::Space(_)
            | Self::PublisherRemoved { .. } => Rules::FIRST,
            Self::DrainBegan(_)
            | Self::DrainEnded { .. }
            | Self::LeaseRenewed { .. }
            | Self::LeaseEnded { .. } => Rules::THIRD,
            Self::QuestionAsked(_)
            | Self::QuestionClosed { .. }
            | Self::Learning { .. }
            | Self::SpaceEnded(_) => Rules::FOURTH,
        }
    }
}

/// A publisher's status, for answers and operators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherStatus {
    pub publisher: Publisher,
    pub model: String,
    pub cursor: Cursor,
    /// Blocks parked because their parent is not known.
    pub parked: u64,
    /// Messages of this incarnation that are permanently lost.
    pub lost: u64,
    /// By medium, how many of the keys stored by its events are markers rather than blocks.
    pub markers: [u64; Medium::ALL.len()],
    /// One of its KV-cache groups is kept only in CPU memory, beside another on the GPU.
    pub has_split_groups: bool,
}

/// A publisher and a key space that it stores blocks in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceAnnounced {
    pub publisher: Publisher,
    pub space: KeySpace,
}
