//! What a client sends: the path and the body.

pub(crate) mod body;
pub(crate) mod connecting;
mod keep_alive;
pub(crate) mod lenient;
pub(crate) mod member;
pub(crate) mod multimodal;
pub(crate) mod path;
mod pathless;
pub(crate) mod steering;
