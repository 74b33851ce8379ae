//! The requests of a study: read from a trace, or generated.

pub(crate) mod formats;
pub(crate) mod generator;
mod mooncake;
pub(crate) mod trace;
