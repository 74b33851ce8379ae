//! The limits of a gRPC port.

use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrpcSettings {
    /// Concurrent streams and calls on one connection. More than the picks and routes that may wait,
    /// so that their caller's other calls pass.
    pub per_connection: u32,
    /// After at most this time, a client is asked to make its next calls on a new connection.
    pub connection_age: Duration,
    /// How long a new connection may take to send the HTTP/2 preface.
    pub preface: Duration,
    /// How long a message may take to get a permit and to arrive. Queries get the scorer's deadline
    /// on top.
    pub arrival: Duration,
    /// Grace period at shutdown, on top of the scorer's deadline. A connection that is still open
    /// after both is only waiting for its client, and is closed.
    pub last_answers: Duration,
}

impl Default for GrpcSettings {
    fn default() -> Self {
        Self {
            per_connection: 2048,
            connection_age: Duration::from_secs(60),
            preface: Duration::from_secs(10),
            arrival: Duration::from_secs(10),
            last_answers: Duration::from_secs(2),
        }
    }
}
