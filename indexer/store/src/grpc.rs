//! A store over gRPC: a server for any store, and a client that implements the store traits.
//!
//! ```text
//!  writer ─▶ RemoteStore ──Append──▶ StoreService ─▶ IndexWriter
//!  reader ◀─ RemoteStore ◀──Watch─── StoreService ◀─ IndexWatch
//!            any of several nodes    one per node
//! ```
//!
//! The contract is `proto/kvatlas/v1/store.proto`.

mod client;
mod expected_store;
mod known_deltas;
mod metrics;
mod server;
mod writer_lease;

pub use client::{RemoteSettings, RemoteStore, call_failure};
use common_server::config::host_port::host_and_port;
pub use expected_store::ExpectedStore;
pub use known_deltas::requested_watch;
pub use server::{StoreService, StoreServiceSettings};
use tonic::transport::Endpoint;

/// The metadata by which a writer says that it renews leases itself.
const RENEWS_LEASES: &str = "kvatlas-leases";

/// The node at `host:port`.
///
/// # Errors
/// With a description of what is wrong with the address.
pub fn endpoint(address: &str) -> Result<Endpoint, String> {
    if host_and_port(address).is_none() {
        return Err("expected host:port".to_owned());
    }
    Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())
}
