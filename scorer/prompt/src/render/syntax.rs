//! Checks and rewrites a chat template's source before it is compiled.
//!
//! Only these modules use minijinja's lexer and parser (`minijinja::machinery`). That API is
//! unstable, so minijinja's version is pinned.

pub(super) mod assignments;
mod content_format;
pub(super) mod finished_loops;
pub(super) mod operators;
pub(super) mod shape;
pub(super) mod source;
