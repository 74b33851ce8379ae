//! How KV events name their engine.

use std::net::SocketAddr;

/// `ip:port` and `ip`. An engine's events may have either.
#[must_use]
pub fn names_in_events(address: SocketAddr) -> [String; 2] {
    [address.to_string(), address.ip().to_string()]
}
