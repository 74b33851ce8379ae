//! The engines that have cached blocks without an event. `silence.rs` finds them.

use std::sync::Arc;

use hashbrown::HashMap;
use proto_model::{Cursor, Publisher};

/// Each publisher's cursor during its silence.
#[derive(Debug, Default)]
pub(crate) struct UnreportedBlocks(pub(crate) HashMap<Arc<Publisher>, Cursor>);

impl UnreportedBlocks {
    /// The messages that a publisher has sent after its unreported blocks. `None` if it has no such blocks.
    #[inline]
    pub(crate) fn messages_since(&self, publisher: &Publisher, cursor: &Cursor) -> Option<u64> {
        let silent_at = self.0.get(publisher)?;
        (silent_at.incarnation == cursor.incarnation)
            .then(|| cursor.next.saturating_sub(silent_at.next))
    }
}
