//! What goes into the replicated state: batches of commands, and their outcome.

use serde::{Deserialize, Serialize};

use crate::{
    Ancestry, Configuration, DrainChange, Endpoint, EngineHash, GroupBlocksStored, Incarnation,
    KeySpace, LeaseRenewal, LocalHash, Medium, Publisher, Rank, RouteRecorded, Rules, StreamId,
    Sweep, Timestamp, Trust,
};

/// Commands that are applied together, in order, as one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    pub commands: Vec<Command>,
}

impl Batch {
    /// The oldest rules whose processes can read and apply the batch.
    #[must_use]
    pub fn rules_needed(&self) -> Rules {
        let needed = self.commands.iter().map(Command::rules_needed);
        needed.max().unwrap_or(Rules::FIRST)
    }

    /// The renewal of a lease, which is the last command of its batch.
    #[must_use]
    pub fn renewal(&self) -> Option<&LeaseRenewal> {
        match self.commands.last() {
            Some(Command::RenewLease(renewal)) => Some(renewal),
            _ => None,
        }
    }
}

/// One step of the replicated state. Commands are stored, so the position and the fields of a
/// variant must never change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Events(EventsCommand),
    /// Sequences before `next` are lost: continue at `next` and lower the trust. A new publisher
    /// becomes `partial`, any other `suspect`. If `next` is the expected sequence, nothing is known to
    /// be lost, but the following messages may belong to another incarnation.
    Gap {
        publisher: Publisher,
        /// The writer's view of the incarnation, so that a late command cannot
        /// touch a newer one. `None` where the writer has not seen the publisher
        /// in the state. `None` matches only while the incarnation has no message.
        incarnation: Option<Incarnation>,
        /// The first sequence that will be delivered.
        next: u64,
    },
    /// The engine restarted in a way that sequences and timestamps alone cannot
    /// show (its clock went back, say): end the given incarnation.
    Reset {
        publisher: Publisher,
        /// Applied only while this is the current incarnation, so that several
        /// writers that saw the same restart reset once.
        incarnation: Incarnation,
    },
    /// The endpoint was removed permanently: forget its publishers.
    EndpointRemoved {
        endpoint: Endpoint,
        /// Only this rank, or all.
        rank: Option<Rank>,
    },
    /// A request was sent to an endpoint. The outcome is empty unless the command was refused,
    /// because routes do not move a publisher's cursor.
    RouteRecorded(RouteRecorded),
    /// Drops the routes that expire at or before this time.
    Expire {
        /// By the store's clock. [`RouteRecorded::BY_STORE`] means now.
        until: Timestamp,
    },
    /// Sets the rules and the limit for all later commands. Only a store itself appends it.
    Configure {
        configuration: Configuration,
        /// The state comes from a backup: every publisher is `suspect` until its engine confirms
        /// its position.
        is_restored: bool,
    },
    /// Begins and ends operators' drains. It must be alone in its batch, because it needs another
    /// right than the other commands.
    ChangeDrains(DrainChange),
    /// Says which publishers an ingestor hears, the commands before it included. If it is the last
    /// command of its batch, the store answers with all leases.
    RenewLease(LeaseRenewal),
    /// As `Reset`, where the engine's clock is trusted. Messages of the incarnation that ends stay
    /// stale, however late another writer appends them.
    Restart {
        publisher: Publisher,
        incarnation: Incarnation,
    },
    /// A scorer's answer to open questions. The outcome is empty, because it moves no cursor.
    Answer(Ancestry),
    /// Begins to remove a medium's stale entries. The outcome is empty.
    Sweep(Sweep),
}

impl Command {
    /// The oldest rules whose processes can read and apply the command.
    #[must_use]
    pub fn rules_needed(&self) -> Rules {
        match self {
            Self::Events(events) => events.rules_needed(),
            Self::Gap { .. }
            | Self::Reset { .. }
            | Self::EndpointRemoved { .. }
            | Self::RouteRecorded(_)
            | Self::Expire { .. } => Rules::FIRST,
            Self::Configure { configuration, .. } => configuration.rules,
            Self::ChangeDrains(_) | Self::RenewLease(_) | Self::Restart { .. } => Rules::THIRD,
            Self::Answer(_) => Rules::FOURTH,
            Self::Sweep(_) => Rules::FIFTH,
        }
    }
}

/// Messages of one publisher, not necessarily consecutive. The state decides which are new, late,
/// or after a gap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsCommand {
    pub publisher: Publisher,
    /// The base model that the engine serves.
    pub model: String,
    /// The key spaces that [`Change::Stored`] names by index.
    pub spaces: Vec<KeySpace>,
    /// The messages in the order in which they are to be applied.
    pub messages: Vec<Message>,
}

impl EventsCommand {
    fn rules_needed(&self) -> Rules {
        let mut changes = self.messages.iter().flat_map(|message| &message.changes);
        if changes.any(|change| matches!(change, Change::StoredInGroup(_))) {
            return Rules::FOURTH;
        }

        let needed = self.spaces.iter().map(KeySpace::rules_needed);
        needed.max().unwrap_or(Rules::FIRST)
    }
}

/// One message of a publisher, decoded, with its tokens already hashed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub sequence: u64,
    /// When the message was made, by the engine's clock.
    pub timestamp: Timestamp,
    /// The publisher's stream id, where its sequence frames carry one.
    pub stream: Option<StreamId>,
    pub changes: Vec<Change>,
}

/// One change to an engine's cache. Groups that need not hold whole prefixes appear only as
/// markers, in [`StoredByHash`](Self::StoredByHash) and [`StoredInGroup`](Self::StoredInGroup).
///
/// A new field needs a version of [`Rules`], and passes these files:
///
/// | step | files |
/// |---|---|
/// | made | `indexer/ingest/src/translate.rs`, and `translate/hashed.rs`, which joins equal stores |
/// | sent | `store.proto`, `proto/api/src/store/batch/read.rs` and `write.rs` |
/// | weighed | `indexer/ingest/src/translate/pending.rs`, `indexer/store/src/batch.rs` |
/// | applied | `indexer/state/src/changes.rs` and `stored.rs` |
/// | kept | there `table.rs` and `parked.rs` by block, `publisher.rs` by stream, `groups.rs` by group |
/// | in snapshots | `image.rs` and `restore.rs`; they lose it otherwise |
/// | given to scorers | [`Delta`](crate::Delta), and `view.rs` for their snapshots |
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// `BlockStored`: a run of blocks, each the child of the one before.
    Stored {
        /// Index into [`EventsCommand::spaces`].
        space: u16,
        medium: Medium,
        /// The KV-cache group; 0 where the engine names none.
        group: u16,
        /// The block before the first; `None` if the run starts a prompt.
        parent: Option<EngineHash>,
        blocks: Vec<StoredBlock>,
    },
    /// `BlockStored` without tokens (offload tiers). Each hash names the block that was stored with
    /// tokens under the same hash.
    StoredByHash {
        medium: Medium,
        /// The KV-cache group; 0 where the engine names none.
        group: u16,
        /// Index into [`EventsCommand::spaces`]; used in profile `engine`, where
        /// the hash alone gives the key.
        space: u16,
        hashes: Vec<EngineHash>,
    },
    /// `BlockRemoved`: one physical copy of each block is gone.
    Removed {
        medium: Medium,
        /// The KV-cache group; 0 where the engine names none.
        group: u16,
        hashes: Vec<EngineHash>,
    },
    /// `AllBlocksCleared`.
    Cleared {
        /// The medium, or `None` for all.
        medium: Option<Medium>,
    },
    /// The group turned out not to be prefix-complete: forget its copies.
    GroupExcluded { group: u16 },
    /// The message could not be read, though its sequence is known: the cursor
    /// moves, the publisher becomes `suspect`.
    Unreadable,
    /// `BlockStored` in a group that may have another block size than full attention.
    StoredInGroup(Box<GroupBlocksStored>),
}

/// A block as it is stored: the engine's name for it and the hash of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBlock {
    pub hash: EngineHash,
    /// The hash of the block's own tokens and extra keys. Ignored in profile `engine`, where the
    /// key comes from `hash`.
    pub local: LocalHash,
}

/// A publisher's position in its event stream, as the state knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub incarnation: Incarnation,
    /// The sequence expected next.
    pub next: u64,
    /// The newest engine timestamp applied in this incarnation.
    pub timestamp: Timestamp,
    pub trust: Trust,
}

/// The result of one command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Messages that changed the cursor.
    pub applied: u32,
    pub duplicates: u32,
    /// Messages of an incarnation that has ended.
    pub stale: u32,
    /// Whether the command ended an incarnation and started the next.
    pub restarted: bool,
    /// Set if messages were skipped because earlier ones are missing. The writer must replay those,
    /// or declare them lost with [`Command::Gap`], and append again.
    pub gap: Option<SequenceGap>,
    /// Set if the state refused the command because a limit is reached.
    pub refused: Option<Refusal>,
    /// The publisher's cursor after the command. `None` if the state does not know the publisher,
    /// or the command does not concern its event stream.
    pub cursor: Option<Cursor>,
}

/// A hole in a publisher's sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceGap {
    /// The sequence that the state needs next.
    pub expected: u64,
    /// The sequence that arrived instead.
    pub found: u64,
}

/// Why the state refused a whole command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The limit on publishers is reached.
    TooManyPublishers,
    /// The command uses an index beyond its list of key spaces. Before [`Rules::FOURTH`], a command
    /// that would give its publisher too many key spaces is refused likewise.
    BadSpace,
    /// The limit on routed keys is reached, and none of them can be evicted for this route.
    TooManyRoutes,
}
