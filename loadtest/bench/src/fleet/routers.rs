//! The policies of a study: the shipped router, and the published rivals.

mod index;
pub(crate) mod rivals;
pub(crate) mod router;
pub(crate) mod shipped;
