//! What is needed only while processes of release b1fa6af share a store with newer ones.

use crate::{Extras, KeySpace};

impl KeySpace {
    /// Whether release b1fa6af cannot read this space. That release knows neither lookahead nor
    /// KV-cache groups.
    #[must_use]
    pub fn is_unreadable_by_first_release(&self) -> bool {
        !matches!(self.extras, Extras::Published | Extras::Hidden)
    }
}
