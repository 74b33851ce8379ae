//! Envoy's external processing: its protocol, and the server that speaks it.

mod envoy;
mod guesses;
mod server;
mod stream;
mod wire;

pub use server::{ReadinessAndShutdown, Listeners, ServeError, Settings, StreamStats, serve};
