//! Envoy's external processing: its protocol, and the server that speaks it.

mod envoy;
mod guesses;
mod server;
mod stream;
mod wire;

pub use server::{Lifecycle, Listeners, ServeError, Settings, StreamStats, serve};
