//! What a client sends: the path, the headers and the body.

pub(crate) mod body;
pub(crate) mod headers;
mod keep_alive;
pub(crate) mod multimodal;
pub(crate) mod path;
mod pathless;
pub(crate) mod steering;
