//! The checks that a request must pass before an engine sees it: its path, its API key, forwarding loops, and
//! its body.

pub(crate) mod api_keys;
pub(crate) mod body;
mod claims;
pub(crate) mod key_line;
pub(crate) mod loops;
pub(crate) mod path;
pub(crate) mod semaphore;
mod unloading;
