//! The roles: what one process runs, alone or with others.
//!
//! ```text
//!  kvatlas ingestor   = ingestor + a store's writer
//!  kvatlas scorer     = scorer   + one or several stores' watches
//!  kvatlas store      = one node of the replicated store
//!  kvatlas epp        = picker   + a pool, scorers' addresses
//!  kvatlas gateway    = picker   + the proxy in front of engines
//!  kvatlas standalone = ingestor + scorer + an embedded store
//! ```

pub(crate) mod backend;
pub(crate) mod epp;
pub(crate) mod gateway;
mod in_process;
pub(crate) mod ingestor;
mod open_ports;
mod peers;
mod port;
mod predecessor;
mod process;
pub(crate) mod scorer;
pub(crate) mod standalone;
pub(crate) mod store;
mod store_nodes;

pub(crate) use port::bind_http;
pub(crate) use process::{LONG_VERSION, Process, load, run};
pub(crate) use store_nodes::examine_store;
