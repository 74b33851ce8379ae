//! The HTTP proxy in front of engines.
//!
//! ```text
//!  client ─▶ server ─▶ dispatch ─▶ body ─▶ Decide ─▶ attempts ─▶ engine
//!  client ◀───────────────────── answer ◀──────────────────────── engine
//! ```
//! A request is one task from its first byte to its last: the engine's connection is
//! driven by the task that answers the client. So either side's end ends the other at
//! once, and no chunk changes the thread.

mod access_log;
mod answer;
mod api_keys;
mod attempts;
mod body;
mod dispatch;
mod engine;
mod engines;
mod gateway;
mod headers;
mod own_answer;
mod server;
mod settings;
mod stored_responses;
mod subset;
mod upgrade;

pub use access_log::GatewayStats;
pub use api_keys::{Keys, KeysError};
pub use engines::Engines;
pub use gateway::Gateway;
pub use server::{PROTOCOLS, serve};
pub use settings::GatewaySettings;
