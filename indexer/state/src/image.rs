//! Serializes the whole state as an *image*: bounded pieces, for disks and Raft snapshots.
//!
//! From [`Rules::THIRD`] on, an image has each table's runs, so that a restored table is as fast as
//! the original. Runs depend on a table's past, so equal states can have different images. Their
//! *sorted* images are equal.

mod runs;
mod sorted;

use std::iter::once;

use proto_model::{
    BlockKey, Configuration, DrainId, DrainRecord, EngineHash, Holder, Incarnation, KeySpace,
    Lease, Medium, MediumSet, Publisher, RouteKind, Rules, StreamId, Timestamp, Trust,
};
use serde::{Deserialize, Serialize};

pub use self::runs::{RunCopiesImage, RunImage};
use self::sorted::sorted_blocks;
pub use self::sorted::{BlockImage, CopyImage};
use crate::block_sizes::BlockSizes;
use crate::drains::StoredDrains;
use crate::learning_state::LearningState;
use crate::parked::ParkedBlockCopy;
use crate::publisher::PublisherState;
use crate::routes::{RecordedRoutes, RouteTable};
use crate::state::State;
use crate::table::UncertaintyFlags;

/// Most blocks, parked copies or routed keys in one piece.
const ITEMS_PER_PIECE: usize = 4096;

/// Most runs in one piece, which then has at most [`ITEMS_PER_PIECE`] blocks.
const RUNS_PER_PIECE: usize = 64;

/// Most drains in one piece, which is then about as large as one of blocks.
const DRAINS_PER_PIECE: usize = 128;

/// A piece of an image. The pieces come in this order:
///
/// 1. `Begin`, and `Configured` if there is a configuration.
/// 2. `Drains`, `EndedDrains` and each `Lease`, if there are any.
/// 3. For each publisher: `Publisher`, its `Runs` or `Blocks`, its `Parked`, `Learning`, `Uncertain`,
///    `BlockSizes` and `Unplaced`.
/// 4. If there are tables of routes: `Routes`, and for each table `RouteTable` and its `RouteKeys`.
/// 5. `End`.
///
/// Images are persisted, so a variant's position and fields must never change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImagePiece {
    Begin {
        /// The number that the next holder will have.
        next_holder: u32,
        publishers: u64,
    },
    Publisher(Box<PublisherImage>),
    /// Ascending by engine hash.
    Blocks(Vec<BlockImage>),
    /// Oldest first.
    Parked(Vec<ParkedBlockCopy>),
    End,
    Routes {
        /// At least one.
        tables: u64,
    },
    RouteTable(Box<RouteTableImage>),
    /// The least recently used first.
    RouteKeys(Vec<RouteKeyImage>),
    Configured {
        configuration: Configuration,
        hash: u64,
        /// The holders of publishers that are restored and not confirmed.
        unconfirmed: Vec<Holder>,
    },
    /// Ascending by id.
    Drains(Vec<DrainRecord>),
    /// Oldest first.
    EndedDrains(Vec<DrainId>),
    Runs(Vec<RunImage>),
    Lease(Lease),
    Learning(Box<LearningState>),
    /// Ascending by medium and engine hash.
    Uncertain(Vec<UncertainBlockImage>),
    BlockSizes(BlockSizes),
    /// Oldest first.
    Unplaced(Vec<ParkedBlockCopy>),
}

/// What is uncertain about a block's copies on a medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncertainBlockImage {
    pub hash: EngineHash,
    pub medium: Medium,
    pub uncertainty: UncertaintyFlags,
}

/// A publisher without its blocks. `PublisherPosition` explains the fields from `stream` to
/// `shown`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherImage {
    pub publisher: Publisher,
    pub holder: Holder,
    pub incarnation: Incarnation,
    pub stream: Option<StreamId>,
    pub next: u64,
    pub floor: Option<Timestamp>,
    pub last: Option<Timestamp>,
    pub shown: Option<Timestamp>,
    pub trust: Trust,
    pub lost: u64,
    pub model: String,
    pub spaces: Vec<KeySpace>,
    pub groups: Vec<(u16, MediumSet)>,
    pub excluded: Vec<u16>,
    pub blocks: u64,
    pub parked: u64,
}

/// A table of routes without its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTableImage {
    pub publisher: Publisher,
    pub kind: RouteKind,
    pub holder: Holder,
    /// The newest time of a recorded route.
    pub touched: Timestamp,
    pub keys: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteKeyImage {
    pub key: BlockKey,
    /// `None`: the key stays as long as the table has capacity.
    pub expires_at: Option<Timestamp>,
}

/// How an image lists blocks.
#[derive(Debug, Clone, Copy)]
enum BlockOrder {
    Runs,
    Sorted,
}

impl State {
    /// The whole state, piece by piece, in the form that its rules allow.
    /// [`Restorer`](crate::Restorer) reads it.
    pub fn image(&self) -> impl Iterator<Item = ImagePiece> {
        if Rules::of(self.configuration()) >= Rules::THIRD {
            self.pieces(BlockOrder::Runs)
        } else {
            self.pieces(BlockOrder::Sorted)
        }
    }

    /// An image for comparing states: it is equal for all that applied the same commands.
    pub fn sorted_image(&self) -> impl Iterator<Item = ImagePiece> {
        self.pieces(BlockOrder::Sorted)
    }

    fn pieces(&self, order: BlockOrder) -> impl Iterator<Item = ImagePiece> {
        let begin = ImagePiece::Begin {
            next_holder: self.holders.next,
            publishers: self.publishers.len() as u64,
        };
        let publishers = self
            .publishers
            .iter()
            .flat_map(move |(name, state)| publisher_pieces(name, state, order));

        once(begin)
            .chain(self.configured_piece())
            .chain(drain_pieces(&self.drains))
            .chain(self.leases().cloned().map(ImagePiece::Lease))
            .chain(publishers)
            .chain(route_pieces(&self.routes))
            .chain(once(ImagePiece::End))
    }

    fn configured_piece(&self) -> Option<ImagePiece> {
        let unconfirmed = self
            .publishers
            .values()
            .filter(|state| state.is_unconfirmed);
        Some(ImagePiece::Configured {
            configuration: self.configuration()?,
            hash: self.fingerprint?.hash,
            unconfirmed: unconfirmed.map(|state| state.holder).collect(),
        })
    }
}

fn drain_pieces(drains: &StoredDrains) -> impl Iterator<Item = ImagePiece> {
    let in_force = drains.in_force.values().cloned();
    let ended = drains.ended.iter().copied();
    into_pieces_of(DRAINS_PER_PIECE, in_force, ImagePiece::Drains)
        .chain(into_pieces(ended, ImagePiece::EndedDrains))
}

/// Splits items into pieces of at most [`ITEMS_PER_PIECE`].
fn into_pieces<T>(
    items: impl Iterator<Item = T>,
    piece: fn(Vec<T>) -> ImagePiece,
) -> impl Iterator<Item = ImagePiece> {
    into_pieces_of(ITEMS_PER_PIECE, items, piece)
}

fn into_pieces_of<T>(
    items_max: usize,
    mut items: impl Iterator<Item = T>,
    piece: fn(Vec<T>) -> ImagePiece,
) -> impl Iterator<Item = ImagePiece> {
    std::iter::from_fn(move || {
        let next: Vec<T> = items.by_ref().take(items_max).collect();
        (!next.is_empty()).then(|| piece(next))
    })
}

fn publisher_pieces(
    publisher: &Publisher,
    state: &PublisherState,
    order: BlockOrder,
) -> impl Iterator<Item = ImagePiece> {
    let image = publisher_image(publisher, state);
    let parked = state.parked.iter().copied();
    let learning = state.learning.image(&state.parked).map(Box::new);
    let uncertainty = Medium::ALL
        .into_iter()
        .flat_map(|medium| uncertain_blocks_on(state, medium));

    once(ImagePiece::Publisher(Box::new(image)))
        .chain(block_pieces(state, order))
        .chain(into_pieces(parked, ImagePiece::Parked))
        .chain(learning.map(ImagePiece::Learning))
        .chain(into_pieces(uncertainty, ImagePiece::Uncertain))
        .chain(state.sizes.image().map(ImagePiece::BlockSizes))
        .chain(into_pieces(
            state.unplaced.iter().copied(),
            ImagePiece::Unplaced,
        ))
}

fn uncertain_blocks_on(state: &PublisherState, medium: Medium) -> Vec<UncertainBlockImage> {
    let table = &state.table;
    let image_of = |id| UncertainBlockImage {
        hash: EngineHash(table.hash(id)),
        medium,
        uncertainty: table.uncertainty(id, medium),
    };

    let mut images: Vec<_> = table
        .uncertain_blocks(medium, UncertaintyFlags::ALL)
        .map(image_of)
        .collect();
    images.sort_unstable_by_key(|image| image.hash);
    images
}

fn block_pieces(
    state: &PublisherState,
    order: BlockOrder,
) -> Box<dyn Iterator<Item = ImagePiece> + Send + '_> {
    match order {
        BlockOrder::Runs => {
            let runs = state.table.packed_runs(state.groups.columns());
            let images = runs.map(|run| RunImage::of(&run));
            Box::new(into_pieces_of(RUNS_PER_PIECE, images, ImagePiece::Runs))
        }
        BlockOrder::Sorted => Box::new(into_pieces(sorted_blocks(state), ImagePiece::Blocks)),
    }
}

fn publisher_image(publisher: &Publisher, state: &PublisherState) -> PublisherImage {
    let groups = state.groups.list().iter();
    PublisherImage {
        publisher: publisher.clone(),
        holder: state.holder,
        incarnation: state.incarnation,
        stream: state.position.stream,
        next: state.position.next,
        floor: state.position.floor,
        last: state.position.last,
        shown: state.position.shown,
        trust: state.trust,
        lost: state.lost,
        model: state.model.clone(),
        spaces: state
            .spaces
            .iter()
            .map(|known| known.space.clone())
            .collect(),
        groups: groups.map(|group| (group.id, group.media)).collect(),
        excluded: state.groups.excluded().to_vec(),
        blocks: state.table.len() as u64,
        parked: state.parked.len() as u64,
    }
}

fn route_pieces(routes: &RecordedRoutes) -> impl Iterator<Item = ImagePiece> {
    let tables = routes.tables().count() as u64;
    let begin = (tables > 0).then_some(ImagePiece::Routes { tables });
    let pieces = routes
        .tables()
        .flat_map(|(publisher, kind, table)| route_table_pieces(publisher, kind, table));
    begin.into_iter().chain(pieces)
}

fn route_table_pieces(
    publisher: &Publisher,
    kind: RouteKind,
    table: &RouteTable,
) -> impl Iterator<Item = ImagePiece> {
    let image = RouteTableImage {
        publisher: publisher.clone(),
        kind,
        holder: table.holder,
        touched: table.last_used,
        keys: table.keys.len() as u64,
    };
    let keys = table
        .keys
        .oldest_first()
        .map(|(key, expires_at)| RouteKeyImage {
            key: BlockKey(key),
            expires_at: expires_at.map(Timestamp),
        });

    once(ImagePiece::RouteTable(Box::new(image))).chain(into_pieces(keys, ImagePiece::RouteKeys))
}
