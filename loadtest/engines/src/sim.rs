//! Simulated vLLM engines: prefix cache, scheduler, OpenAI HTTP, metrics, events.
//!
//! [`engine`] has no clock and no sockets, so virtual time can drive it. [`EngineSim`] adds vLLM's
//! sockets and the wall clock. `docs/testing.md` describes their use and the recordings that they
//! were compared with.

pub mod engine;
mod server;

pub use server::{Core, EngineSim, Faults, SimConfig, Stats, Tokenizer, Truth, port_above};
