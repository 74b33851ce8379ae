//! What a request must pass before an engine sees it: the checks of its path, its key, its way
//! and its body.

pub(crate) mod api_keys;
pub(crate) mod body;
pub(crate) mod circles;
pub(crate) mod key_line;
pub(crate) mod path;
pub(crate) mod permits;
mod unloading;
