//! A mock HTTP inference engine whose responses each test scripts. It runs on a socket, or in virtual
//! time.
//!
//! ```text
//!  request ─▶ a GET with a route? ─ yes ─▶ the route's Answer
//!                    └──────────── no ──▶ the test's script, which gets it as a ReceivedRequest
//! ```
//! A test that needs a cache, a scheduler or KV events takes the crate `simulator` instead.

mod request;
mod engine;
mod serve;
pub mod wire;

pub use request::{ReceivedRequest, Connection, PATIENCE};
pub use engine::{Answer, ProcessState, TestEngine};
