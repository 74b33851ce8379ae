//! The policies of a study: the shipped router, the published rivals, and the guide's rule.

mod index;
pub(crate) mod rivals;
pub(crate) mod router;
pub(crate) mod rule;
pub(crate) mod shipped;
