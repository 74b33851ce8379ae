//! The replicated state: one deterministic apply.
//!
//! Commands go in, deltas for readers come out. There is no clock here, no randomness and no
//! I/O, and nothing depends on the order in which a hash table lists its entries. Two copies
//! that apply the same commands are equal, and so are their deltas. Each module states its own
//! rules: see `order`, `publisher`, `changes`, `healing`, `shares` and `routes`.
//!
//! ```text
//!  Command ──▶ State ──▶ Outcome        (to the writer)
//!                │  └──▶ Delta, Delta…  (to every reader)
//!                ├─ view()  the deltas that build a reader from nothing
//!                └─ image() everything, for disks and Raft snapshots
//! ```
//!
//! Each module imports only those above it. Those from `stored` to `healing` add methods to `Changes`
//! and `PublisherState`, through which they call each other.
//!
//! ```text
//!  limits, order                what may be held; which message is next
//!  slot_index                   where a block is found
//!  table, groups, parked        one publisher's blocks, KV-cache groups, copies without a key
//!  block_sizes, healing_state   what it remembers for `layout` and `healing`
//!  deltas, publisher            what readers receive; everything about one publisher
//!  shared_publisher             what snapshots share with the live state
//!  routes                       what routing decisions say of caches
//!  changes, stored, messages    one change, one store, the messages of one command
//!  tiers                        keeps offload tiers apart
//!  spaces, parking              which key spaces and parked copies a publisher keeps
//!  layout                       groups with other block sizes, and tails
//!  healing                      recovery from missed events
//!  drains                       which endpoints operators have drained
//!  leases                       which publishers each ingestor hears
//!  state                        all publishers, and every command
//!  shares                       who gives way in a full state
//!  configure                    rules and limit from the log; the fingerprint
//!  view, image, restore         the state as deltas; the state as bytes, and back
//! ```

mod block_sizes;
mod changes;
mod configure;
mod deltas;
mod drains;
mod groups;
mod healing;
mod healing_state;
mod image;
mod layout;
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
pub use healing_state::Healing;
pub use image::{
    BlockImage, CopyImage, DoubtImage, ImagePiece, PublisherImage, RouteKeyImage, RouteTableImage,
    RunCopiesImage, RunImage,
};
pub use leases::StoredLeases;
pub use limits::{Counters, StateLimits, StateStats};
pub use parked::ParkedCopy;
pub use restore::{RestoreError, Restorer};
pub use state::State;
pub use table::Doubts;
