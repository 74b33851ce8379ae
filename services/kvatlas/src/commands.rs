//! The commands that run once and exit, and the client and terminal output that they share.

mod client;
pub(crate) mod config;
pub(crate) mod demo;
pub(crate) mod doctor;
pub(crate) mod endpoints;
pub(crate) mod forget;
pub(crate) mod pool;
mod progress;
pub(crate) mod report;
pub(crate) mod score;
pub(crate) mod store;
mod table;
pub(crate) mod why;
