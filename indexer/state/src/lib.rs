//! The store's replicated state machine, which knows the blocks that each engine has cached.
//!
//! Commands go in, and deltas for readers come out. There is no clock here, no randomness and no
//! I/O, and nothing depends on the order in which a hash table lists its entries. Two replicas that
//! apply the same commands are equal, and so are their deltas.
//!
//! A *publisher* is an engine, or one of its data-parallel ranks. Its events name a block by the
//! *engine hash*. Readers look a block up by its *key*, which the state derives from the parent's
//! key. A block whose parent is unknown is *parked* until then. An engine may hold several *copies*
//! of a block, each on a *medium*: a cache tier, such as GPU or CPU memory.
//!
//! Each module states its own rules: see `order`, `publisher`, `changes`, `learning`, `shares` and
//! `routes`.
//!
//! ```text
//!  Command ──▶ State ──▶ Outcome        (to the writer)
//!                │  └──▶ Delta, Delta…  (to every reader)
//!                ├─ view()  the deltas that build a reader from nothing
//!                └─ image() everything, for disks and Raft snapshots
//! ```
//!
//! Each module imports only those above it. Those from `stored` to `learning` add methods to
//! `ChangeApplier` and `PublisherState`, through which they call each other.
//!
//! ```text
//!  limits, order                what may be held; which message is next
//!  slot_index                   where a block is found
//!  table, groups, parked        one publisher's blocks, KV-cache groups, copies without a key
//!  block_sizes, learning_state  what it remembers for `layout` and `learning`
//!  deltas, publisher            what readers receive; everything about one publisher
//!  shared_publisher             what snapshots share with the live state
//!  routes                       what routing decisions say of caches
//!  changes, stored, messages    one change, one `Stored`, the messages of one command
//!  tiers                        keeps offload tiers apart
//!  spaces, parking              which key spaces and parked copies a publisher keeps
//!  layout                       groups with other block sizes, and partial blocks
//!  learning                     recovery from missed events
//!  drains                       which endpoints operators have drained
//!  leases                       which publishers each ingestor hears
//!  state                        all publishers, and every command
//!  shares                       whose blocks are evicted from a full state
//!  configure                    rules and limit from the log; the fingerprint
//!  view, image, restore         the state as deltas; the state as bytes, and back
//! ```

mod block_sizes;
mod changes;
mod configure;
mod deltas;
mod drains;
mod groups;
mod image;
mod layout;
mod learning;
mod learning_state;
mod leases;
mod limits;
mod messages;
mod order;
mod parked;
mod parking;
mod publisher;
mod restore;
mod routes;
mod shared_publisher;
mod shares;
mod slot_index;
mod spaces;
mod state;
mod stored;
mod table;
mod tiers;
mod view;

pub use block_sizes::BlockSizes;
pub use deltas::KEYS_PER_DELTA;
pub use image::{
    BlockImage, CopyImage, ImagePiece, PublisherImage, RouteKeyImage, RouteTableImage,
    RunCopiesImage, RunImage, UncertainBlockImage,
};
pub use learning_state::LearningState;
pub use leases::StoredLeases;
pub use limits::{Counters, StateLimits, StateStats};
pub use parked::ParkedBlockCopy;
pub use restore::{RestoreError, Restorer};
pub use state::State;
pub use table::UncertaintyFlags;
