//! A mock HTTP inference engine whose responses each test scripts. It runs on a socket, or in virtual
//! time.
//!
//! ```text
//!  request ─▶ a GET with a route? ─ yes ─▶ the route's Answer
//!                    └──────────── no ──▶ the test's script, which gets it as a ReceivedRequest
//! ```
//! A test that needs a cache, a scheduler or KV events takes the crate `simulator` instead.

mod engine;
mod request;
mod serve;
pub mod wire;

pub use engine::{Answer, ProcessState, TestEngine};
pub use request::{Connection, PATIENCE, ReceivedRequest};
