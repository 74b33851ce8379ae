//! What a request must pass before an engine sees it: the checks of its path and its key, and the
//! limits on its body.

pub(crate) mod api_keys;
pub(crate) mod body;
pub(crate) mod key_line;
pub(crate) mod path;
