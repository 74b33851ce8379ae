//! Block keys: the spaces in which they are compared, and how tokens, extra keys and text become
//! keys. `docs/reference/api/block-keys.md` has the rules.

pub(crate) mod content;
pub(crate) mod extras;
pub(crate) mod group;
pub(crate) mod inner;
pub(crate) mod layout;
pub(crate) mod prompt;
pub(crate) mod space;
pub(crate) mod text;
