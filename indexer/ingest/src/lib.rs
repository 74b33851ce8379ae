//! The ingestor: receives KV events from engines' ZeroMQ sockets, and appends them to the store.
//!
//! A *publisher* is one source of events: an engine, or one of its data-parallel ranks. The store
//! keeps each publisher's *cursor*, the next message that it expects, so an ingestor has no
//! persistent state. `docs/guides/engines/kv-events.md` is the user's page.
//!
//! A message passes these modules in this order:
//!
//! ```text
//!  pool        which engines to connect to
//!  receive     one task per connection: ZMTP (zmtp), who publishes (receive/resolver)
//!  decode      frames and MessagePack to events
//!  translate   blocks hashed in the connection's task ─┐
//!  receive     a queue, bounded in messages and bytes; when full, the socket is not read
//!  driver      one task for all publishers             │
//!  translate   events to changes of the state ◀────────┘
//!  order       duplicates, gaps, restarts; pure        ◀── replay   what an engine sent before, or its snapshot
//!  append      a few batches in flight, no publisher in two
//!     └── outcomes ──▶ order: cursor, gap, restart
//!  lease       tells readers which publishers are up to date; renewed in the same batches
//! ```

mod address;
mod append;
pub mod decode;
mod driver;
mod expiry;
mod findings;
mod http;
mod ingestor;
mod lease;
mod metrics;
mod monitor;
#[cfg(not(test))]
mod network;
mod order;
mod pool;
mod pool_engine;
mod publishers;
#[cfg(not(test))]
mod random;
mod receive;
mod replay;
mod report;
mod settings;
#[cfg(test)]
mod simulation;
mod translate;
mod warm_up;
mod zmtp;

pub use address::{AddressError, TcpAddress};
pub use append::cursors;
pub use expiry::{ExpiryTracker, StoredPublishers};
pub use findings::{CountedFinding, FindingText, Findings};
pub use http::http_routes;
pub use ingestor::{Ingestor, StartError};
pub use monitor::IngestorMonitor;
pub use pool_engine::{
    EngineCondition, EngineOutage, EventSocketAvailability, FollowedPool, ListedPool, PoolEngine,
    RankSockets,
};
pub use publishers::PublisherStatusSnapshot;
pub use report::{IngestReport, ReportedEngine, ReportedFinding, ReportedPublisher};
pub use settings::{
    BindSettings, ConnectSettings, EngineKind, IngestSettings, MediumLifetimes, ModelSettings,
};
#[cfg(test)]
use simulation::{network, random};
pub use warm_up::wait_for_replays;
