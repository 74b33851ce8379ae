//! What a client sends: the path and the body.

pub(crate) mod body;
mod keep_alive;
pub(crate) mod multimodal;
pub(crate) mod path;
mod pathless;
pub(crate) mod steering;
