//! Passes an engine's answer on to the client.

pub(crate) mod body;
pub(crate) mod browsers;
pub(crate) mod early;
mod silence;
pub(crate) mod upgrade;
