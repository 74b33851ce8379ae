//! The gRPC server for Envoy's external processing filter (`ext_proc`). Envoy streams each request
//! here, and the picker answers with the engine to which Envoy should send it.

mod envoy;
mod guesses;
mod server;
mod stream;
mod wire;

pub use server::{Listeners, ReadinessAndShutdown, ServeError, Settings, StreamStats, serve};
