//! The HTTP proxy in front of engines.
//!
//! ```text
//!  client ─▶ server ─▶ admit ─▶ tenants ─▶ subset ─▶ Decide ─▶ send ─▶ engine
//!                        └─▶ own_answers                                 │
//!  client ◀──────────────────────┴─────── respond ◀──────────────────────┘
//! ```
//! `gateway` runs these steps. One task handles a request from its first byte to its last, and also
//! drives the engine's connection. When either side closes, the other is closed at once, and no chunk
//! moves between threads.

mod access_log;
mod admit;
mod early_head;
mod gateway;
mod key_metrics;
mod own_answers;
mod reach;
mod request;
mod respond;
mod send;
mod server;
mod settings;
mod socket;
mod subset;
mod tenants;
mod wakes;

pub use access_log::GatewayStats;
pub use admit::api_keys::{KeyFileError, KeyStats, Keys};
pub use gateway::Gateway;
pub use key_metrics::register_key_metrics;
pub use server::{PROTOCOLS, serve, serve_connections};
pub use settings::GatewaySettings;
