//! The engines that have cached blocks without publishing a KV event. `silence.rs` finds them.

use std::sync::Arc;

use hashbrown::HashMap;
use proto_model::{Cursor, Publisher};
use scorer_replica::KnownPublisher;

/// Each publisher's cursor during its silence.
#[derive(Debug, Default)]
pub(crate) struct SilentPublishers(pub(crate) HashMap<Arc<Publisher>, Cursor>);

impl SilentPublishers {
    /// Whether the index lacks some blocks that the engine has cached since its start.
    #[inline]
    pub(crate) fn exist_at(&self, known: &KnownPublisher) -> bool {
        self.messages_since(known).is_some()
    }

    #[inline]
    pub(crate) fn is_still_silent(&self, known: &KnownPublisher) -> bool {
        self.messages_since(known) == Some(0)
    }

    #[inline]
    fn messages_since(&self, known: &KnownPublisher) -> Option<u64> {
        let silent_at = self.0.get(&known.name)?;
        let cursor = known.status.as_ref()?.cursor;
        (silent_at.incarnation == cursor.incarnation)
            .then(|| cursor.next.saturating_sub(silent_at.next))
    }
}
