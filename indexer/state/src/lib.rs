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
//! Each module builds on those above it, except that stores and removals also report to `healing`:
//!
//! ```text
//!  limits, order                what may be held; which message is next
//!  slot_index                   where a block is found
//!  table, groups, parked        one publisher's blocks, KV-cache groups, copies without a key
//!  deltas, publisher            what readers receive; everything about one publisher
//!  shared_publisher             what snapshots share with the live state
//!  changes, stored, messages    one change, one store, the messages of one command
//!  tiers                        keeps offload tiers apart
//!  spaces, parking              which key spaces and parked copies a publisher keeps
//!  layout                       groups with other block sizes, and tails
//!  healing                      recovery from missed events
//!  routes                       what routing decisions say of caches
//!  drains                       which endpoints operators have drained
//!  leases                       which publishers each ingestor hears
//!  state                        all publishers, and every command
//!  shares                       who gives way in a full state
//!  configure                    rules and limit from the log; the fingerprint
//!  view, image, restore         the state as deltas; the state as bytes, and back
//! ```

mod changes;
mod configure;
mod deltas;
mod drains;
mod groups;
mod healing;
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

pub use deltas::KEYS_PER_DELTA;
pub use healing::Healing;
pub use image::{
    BlockImage, CopyImage, DoubtImage, ImagePiece, PublisherImage, RouteKeyImage, RouteTableImage,
    RunCopiesImage, RunImage,
};
pub use layout::BlockSizes;
pub use leases::StoredLeases;
pub use limits::{Counters, StateLimits, StateStats};
pub use parked::ParkedCopy;
pub use restore::{RestoreError, Restorer};
pub use state::State;
pub use table::Doubts;
