//! From engine sockets to appended batches.
//!
//! An ingestor has no persistent state. `docs/events.md` is the user's page. A message passes these
//! modules in this order:
//!
//! ```text
//!  pool, dial  which engines to connect to
//!  receive     one task per connection: ZMTP (zmtp), who publishes (source)
//!  decode      frames and MessagePack to events
//!  translate   blocks hashed in the connection's task ─┐
//!  queue       bounded in messages and bytes; when full, the socket is not read
//!  driver      one task for all publishers             │
//!  translate   events to changes of the state ◀────────┘
//!  order       duplicates, gaps, restarts; pure        ◀── replay   what an engine sent before
//!  append      a few batches under way, no publisher in two
//!     └── outcomes ──▶ order: cursor, gap, restart
//! ```

mod address;
mod append;
pub mod decode;
mod dial;
mod driver;
mod expiry;
mod findings;
mod ingestor;
mod metrics;
mod models;
mod order;
mod pending;
mod pool;
mod publisher;
mod publishers;
mod queue;
mod receive;
mod replay;
mod settings;
#[cfg(test)]
mod simulation;
mod source;
mod translate;
mod zmtp;

pub use address::{AddressError, TcpAddress};
pub use expiry::{Expiry, StoredPublishers, cursors};
pub use findings::{Description, Finding, FindingKind, Findings};
pub use ingestor::{Ingestor, Monitor, StartError};
pub use pool::{FollowedPool, PoolEngine, RankSockets};
pub use publisher::PublisherView;
pub use settings::{
    BindSettings, ConnectSettings, EngineKind, IngestSettings, MediumLifetimes, ModelSettings,
};
