//! Restores a state from its image.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto_model::{Holder, Publisher, RouteKind, Rules};

use crate::groups::{EXCLUDED_MAX, Group};
use crate::image::{
    BlockImage, ImagePiece, PublisherImage, RouteKeyImage, RouteTableImage, RunImage,
};
use crate::limits::{SPACES_MAX, StateLimits};
use crate::order::PublisherPosition;
use crate::parked::ParkedBlockCopy;
use crate::publisher::{KnownKeySpace, PublisherState};
use crate::routes::RouteTable;
use crate::shared_publisher::CopyOnWritePublisher;
use crate::state::State;
use crate::table::{Block, COPIES_MAX, GROUPS_MAX};

/// A publisher's count of blocks is checked only after its blocks, so it must not size much memory.
const RESERVED_BLOCKS_MAX: u64 = 1 << 20;

/// The image is damaged or was made by another version. A retry cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "image piece {seen} came where {expected} must come; the image is incomplete or out of order"
    )]
    Order {
        seen: &'static str,
        expected: &'static str,
    },
    #[error("image names {what} of {publisher} twice or out of order")]
    Repeated { what: String, publisher: Publisher },
    #[error("image gives {publisher} {field} {seen}; at most {limit} is possible")]
    Range {
        publisher: Publisher,
        field: &'static str,
        seen: u64,
        limit: u64,
    },
    #[error("image gives {publisher} a run whose masks do not fit its blocks")]
    Run { publisher: Publisher },
    #[error("image announces {announced} {what} and has {found}")]
    Count {
        what: &'static str,
        announced: u64,
        found: u64,
    },
    #[error("image has version {} of the rules, which needs a newer release", .0.0)]
    Rules(Rules),
}

/// Builds a state from the pieces of an image.
#[derive(Debug)]
pub struct Restorer {
    state: State,
    /// Publishers announced; `None` before `Begin`.
    announced: Option<u64>,
    open: Option<(PublisherImage, PublisherState)>,
    /// Tables of routes announced and found; `None` where none were announced.
    tables: Option<(u64, u64)>,
    open_table: Option<(RouteTableImage, RouteTable)>,
    last_table: Option<(Publisher, RouteKind)>,
    unconfirmed: BTreeSet<Holder>,
    ended: bool,
}

impl Restorer {
    /// The image's configuration takes precedence. No limit drops anything that the image holds.
    #[must_use]
    pub fn new(limits: StateLimits) -> Self {
        Self {
            state: State::new(limits),
            announced: None,
            open: None,
            tables: None,
            open_table: None,
            last_table: None,
            unconfirmed: BTreeSet::new(),
            ended: false,
        }
    }

    /// Takes the next piece.
    ///
    /// # Errors
    /// If the piece is invalid or out of order.
    pub fn push(&mut self, piece: ImagePiece) -> Result<(), RestoreError> {
        let seen = name(&piece);
        let expect = |expected| RestoreError::Order { seen, expected };
        if let Some(expected) = self.expected_instead_of(&piece) {
            return Err(expect(expected));
        }

        match piece {
            ImagePiece::Begin {
                next_holder,
                publishers,
            } => {
                self.state.holders.next = next_holder;
                self.announced = Some(publishers);
            }
            ImagePiece::Configured {
                configuration,
                hash,
                unconfirmed,
            } => {
                if configuration.rules > Rules::NEWEST {
                    return Err(RestoreError::Rules(configuration.rules));
                }
                self.state.adopt(configuration, hash);
                self.unconfirmed = unconfirmed.into_iter().collect();
            }

            ImagePiece::Drains(records) => {
                let by_id = records.into_iter().map(|record| (record.id, record));
                Arc::make_mut(&mut self.state.drains).in_force.extend(by_id);
            }
            ImagePiece::EndedDrains(ids) => Arc::make_mut(&mut self.state.drains).ended.extend(ids),
            ImagePiece::Lease(lease) => self.state.leases.insert(lease),

            ImagePiece::Publisher(image) => {
                self.close_publisher()?;
                let mut state = open_publisher(&image, self.holders())?;
                state.is_unconfirmed = self.unconfirmed.contains(&image.holder);
                self.open = Some((*image, state));
            }
            ImagePiece::Runs(runs) => {
                let (image, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                for run in &runs {
                    restore_run(image, state, run)?;
                }
            }
            ImagePiece::Blocks(blocks) => {
                let (image, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                restore_sorted(image, state, &blocks)?;
            }
            ImagePiece::Parked(copies) => {
                let (image, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                for copy in copies {
                    restore_parked(image, state, copy)?;
                }
            }
            ImagePiece::Learning(mut learning) => {
                let (image, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                for space in learning.questions.spaces_mut() {
                    check_index(
                        &image.publisher,
                        "question's space",
                        *space,
                        image.spaces.len(),
                    )?;
                }
                state.learning = *learning;
            }
            ImagePiece::BlockSizes(sizes) => {
                let (_, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                state.sizes = sizes;
            }
            ImagePiece::Unplaced(copies) => {
                let (image, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                restore_unplaced(image, state, copies)?;
            }
            ImagePiece::Uncertain(blocks) => {
                let (_, state) = self.open.as_mut().ok_or_else(|| expect("Publisher"))?;
                for block in blocks {
                    let id = state
                        .table
                        .find(block.hash.0)
                        .ok_or_else(|| expect("Runs"))?;
                    state
                        .table
                        .set_uncertainty(id, block.medium, block.uncertainty);
                }
            }

            ImagePiece::Routes { tables } => {
                self.close_publisher()?;
                self.tables = Some((tables, 0));
            }
            ImagePiece::RouteTable(image) => {
                self.close_table()?;
                let (_, found) = self.tables.as_mut().ok_or_else(|| expect("Routes"))?;
                *found += 1;
                self.begin_table(*image)?;
            }
            ImagePiece::RouteKeys(keys) => {
                let open = self.open_table.as_mut();
                let (image, table) = open.ok_or_else(|| expect("RouteTable"))?;
                for key in keys {
                    restore_key(image, table, key)?;
                }
            }

            ImagePiece::End => self.end()?,
        }
        Ok(())
    }

    /// What must come next, if the piece belongs to another part of an image.
    fn expected_instead_of(&self, piece: &ImagePiece) -> Option<&'static str> {
        if self.ended {
            return Some("nothing");
        }

        let has_begun = self.announced.is_some();
        let is_among_routes = self.tables.is_some();
        match piece {
            ImagePiece::Begin { .. } => has_begun.then_some("Publisher"),
            _ if !has_begun => Some("Begin"),
            ImagePiece::Publisher(_)
            | ImagePiece::Runs(_)
            | ImagePiece::Blocks(_)
            | ImagePiece::Parked(_)
            | ImagePiece::Learning(_)
            | ImagePiece::BlockSizes(_)
            | ImagePiece::Unplaced(_)
            | ImagePiece::Uncertain(_)
            | ImagePiece::Routes { .. } => is_among_routes.then_some("RouteTable"),
            _ => None,
        }
    }

    fn end(&mut self) -> Result<(), RestoreError> {
        self.close_publisher()?;
        self.close_table()?;

        let (announced, found) = self.tables.unwrap_or_default();
        check_count("tables of routes", announced, found)?;
        self.ended = true;
        Ok(())
    }

    /// # Errors
    /// If pieces are missing.
    pub fn finish(self) -> Result<State, RestoreError> {
        if !self.ended {
            return Err(RestoreError::Order {
                seen: "nothing",
                expected: "End",
            });
        }

        let found = self.state.publishers.len() as u64;
        check_count("publishers", self.announced.unwrap_or(0), found)?;
        Ok(self.state)
    }

    /// The highest holder number that the image can have.
    fn holders(&self) -> u64 {
        u64::from(self.state.holders.next.saturating_sub(1))
    }

    /// Validates the open publisher and adds it to the state.
    fn close_publisher(&mut self) -> Result<(), RestoreError> {
        let Some((image, state)) = self.open.take() else {
            return Ok(());
        };

        check_count("blocks", image.blocks, state.table.len() as u64)?;
        check_count("parked copies", image.parked, state.parked.len() as u64)?;
        let last = self.state.publishers.last_key_value();
        if last.is_some_and(|(last, _)| **last >= image.publisher) {
            return Err(repeated("the publisher".to_owned(), &image.publisher));
        }

        self.state.parked_total += state.parked.len();
        self.state.blocks_total += state.table.weight();
        self.state.weight_bounds.include(&state);
        let publishers = &mut self.state.publishers;
        publishers.insert(Arc::new(image.publisher), CopyOnWritePublisher::new(state));
        Ok(())
    }

    fn begin_table(&mut self, image: RouteTableImage) -> Result<(), RestoreError> {
        let name = (image.publisher.clone(), image.kind);
        if self.last_table.as_ref().is_some_and(|last| *last >= name) {
            return Err(repeated("a table of routes".to_owned(), &image.publisher));
        }
        let holder = u64::from(image.holder.0);
        check_range(&image.publisher, "holder", holder, self.holders())?;

        let mut table = RouteTable::new(image.holder);
        table.last_used = image.touched;
        self.last_table = Some(name);
        self.open_table = Some((image, table));
        Ok(())
    }

    fn close_table(&mut self) -> Result<(), RestoreError> {
        let Some((image, table)) = self.open_table.take() else {
            return Ok(());
        };
        check_count("routed keys", image.keys, table.keys.len() as u64)?;

        // Publishers come before tables of routes.
        let by_events = self.state.publishers.contains_key(&image.publisher);
        self.state
            .routes
            .restore(image.publisher, by_events, image.kind, table);
        Ok(())
    }
}

fn open_publisher(image: &PublisherImage, holders: u64) -> Result<PublisherState, RestoreError> {
    let counts = [
        ("holder", u64::from(image.holder.0), holders),
        (
            "number of spaces",
            image.spaces.len() as u64,
            SPACES_MAX as u64,
        ),
        (
            "number of groups",
            image.groups.len() as u64,
            GROUPS_MAX as u64,
        ),
        (
            "number of excluded groups",
            image.excluded.len() as u64,
            EXCLUDED_MAX as u64,
        ),
    ];
    for (field, seen, limit) in counts {
        check_range(&image.publisher, field, seen, limit)?;
    }

    let mut state = PublisherState::new(image.holder);
    state.incarnation = image.incarnation;
    state.position = PublisherPosition {
        stream: image.stream,
        next: image.next,
        floor: image.floor,
        last: image.last,
        shown: image.shown,
    };
    state.trust = image.trust;
    state.lost = image.lost;
    state.model.clone_from(&image.model);
    state.spaces = image.spaces.iter().map(KnownKeySpace::new).collect();

    let groups: Vec<Group> = image
        .groups
        .iter()
        .map(|&(id, media)| Group { id, media })
        .collect();
    state.groups.restore(&groups, &image.excluded);

    state.table.reserve(blocks_to_reserve(image));
    Ok(state)
}

fn blocks_to_reserve(image: &PublisherImage) -> usize {
    image.blocks.min(RESERVED_BLOCKS_MAX) as usize
}

fn restore_run(
    image: &PublisherImage,
    state: &mut PublisherState,
    run: &RunImage,
) -> Result<(), RestoreError> {
    let publisher = &image.publisher;
    check_index(publisher, "run's space", run.space, image.spaces.len())?;
    for copies in &run.copies {
        check_copies(publisher, state, copies.group, copies.count)?;
    }
    let run = run.to_run().ok_or_else(|| RestoreError::Run {
        publisher: publisher.clone(),
    })?;

    let inserted = state.table.insert_run(&run);
    let first = inserted.map_err(|hash| repeated(format!("block {hash:016x}"), publisher))?;
    for copies in run.copies.iter().filter(|copies| copies.count > 0) {
        for id in copies.ids(first) {
            state.restore_copies(id, copies.column, copies.medium, copies.count);
        }
    }
    Ok(())
}

/// A sorted image names no parents, so all of its blocks become heads.
fn restore_sorted(
    image: &PublisherImage,
    state: &mut PublisherState,
    blocks: &[BlockImage],
) -> Result<(), RestoreError> {
    if state.table.len() == 0 {
        state.table.reserve_heads(blocks_to_reserve(image));
    }

    for block in blocks {
        restore_block(image, state, block)?;
    }
    Ok(())
}

fn restore_block(
    image: &PublisherImage,
    state: &mut PublisherState,
    block: &BlockImage,
) -> Result<(), RestoreError> {
    let publisher = &image.publisher;
    check_index(publisher, "block's space", block.space, image.spaces.len())?;
    if state.table.find(block.hash.0).is_some() || !block.copies.iter().any(|copy| copy.count > 0) {
        let what = format!("block {:016x} (or no copy)", block.hash.0);
        return Err(repeated(what, publisher));
    }
    for copy in &block.copies {
        check_copies(publisher, state, copy.group, copy.count)?;
    }

    let new = Block {
        hash: block.hash.0,
        key: block.key.0,
    };
    let id = state.table.insert(new, None, block.space);
    for copy in &block.copies {
        state.restore_copies(id, copy.group.into(), copy.medium, copy.count);
    }
    Ok(())
}

fn check_copies(
    publisher: &Publisher,
    state: &PublisherState,
    group: u8,
    count: u16,
) -> Result<(), RestoreError> {
    check_index(
        publisher,
        "copy's group",
        group.into(),
        state.groups.columns(),
    )?;
    check_range(
        publisher,
        "count of copies",
        count.into(),
        COPIES_MAX.into(),
    )
}

fn restore_unplaced(
    image: &PublisherImage,
    state: &mut PublisherState,
    copies: Vec<ParkedBlockCopy>,
) -> Result<(), RestoreError> {
    for copy in copies {
        check_index(
            &image.publisher,
            "unplaced copy's space",
            copy.space,
            image.spaces.len(),
        )?;
        state.unplaced.push(copy);
    }
    Ok(())
}

fn restore_parked(
    image: &PublisherImage,
    state: &mut PublisherState,
    copy: ParkedBlockCopy,
) -> Result<(), RestoreError> {
    let spaces = image.spaces.len();
    check_index(&image.publisher, "parked copy's space", copy.space, spaces)?;
    state.parked.push(copy);
    Ok(())
}

fn restore_key(
    image: &RouteTableImage,
    table: &mut RouteTable,
    key: RouteKeyImage,
) -> Result<(), RestoreError> {
    let expires_at = key.expires_at.map(|time| time.0);
    if !table.keys.touch(key.key.0, expires_at) {
        let what = format!("routed key {:016x}", key.key.0);
        return Err(repeated(what, &image.publisher));
    }
    table.keys.announce(key.key.0);
    Ok(())
}

fn check_index(
    publisher: &Publisher,
    field: &'static str,
    seen: u16,
    count: usize,
) -> Result<(), RestoreError> {
    if usize::from(seen) < count {
        return Ok(());
    }
    Err(RestoreError::Range {
        publisher: publisher.clone(),
        field,
        seen: seen.into(),
        limit: (count as u64).saturating_sub(1),
    })
}

fn check_range(
    publisher: &Publisher,
    field: &'static str,
    seen: u64,
    limit: u64,
) -> Result<(), RestoreError> {
    if seen <= limit {
        return Ok(());
    }
    Err(RestoreError::Range {
        publisher: publisher.clone(),
        field,
        seen,
        limit,
    })
}

fn check_count(what: &'static str, announced: u64, found: u64) -> Result<(), RestoreError> {
    if announced == found {
        return Ok(());
    }
    Err(RestoreError::Count {
        what,
        announced,
        found,
    })
}

fn repeated(what: String, publisher: &Publisher) -> RestoreError {
    RestoreError::Repeated {
        what,
        publisher: publisher.clone(),
    }
}

fn name(piece: &ImagePiece) -> &'static str {
    match piece {
        ImagePiece::Begin { .. } => "Begin",
        ImagePiece::Publisher(_) => "Publisher",
        ImagePiece::Runs(_) => "Runs",
        ImagePiece::Blocks(_) => "Blocks",
        ImagePiece::Parked(_) => "Parked",
        ImagePiece::End => "End",
        ImagePiece::Routes { .. } => "Routes",
        ImagePiece::RouteTable(_) => "RouteTable",
        ImagePiece::RouteKeys(_) => "RouteKeys",
        ImagePiece::Configured { .. } => "Configured",
        ImagePiece::Drains(_) => "Drains",
        ImagePiece::EndedDrains(_) => "EndedDrains",
        ImagePiece::Lease(_) => "Lease",
        ImagePiece::Learning(_) => "Learning",
        ImagePiece::BlockSizes(_) => "BlockSizes",
        ImagePiece::Unplaced(_) => "Unplaced",
        ImagePiece::Uncertain(_) => "Uncertain",
    }
}
