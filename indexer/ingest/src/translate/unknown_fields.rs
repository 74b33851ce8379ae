//! Names each unknown field of KV events once in the log. Most new fields are harmless, so they are no
//! finding and cost no trust.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::decode::UnknownFields;

/// Senders choose the names, so an ingestor logs only so many.
const NAMES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct UnknownFieldLog {
    logged: Mutex<BTreeSet<Box<[u8]>>>,
}

impl UnknownFieldLog {
    pub(super) fn note(&self, publisher: &str, fields: &UnknownFields) {
        for name in fields.names.iter().filter(|name| self.admit(name)) {
            // `Debug` escapes line breaks and control characters.
            tracing::warn!(
                publisher,
                field = ?String::from_utf8_lossy(name),
                "KV events have an unknown field, which is ignored. If it limits the reuse of blocks, \
                 matches may be too long; upgrade KVAtlas, or report the engine's version"
            );
        }
    }

    fn admit(&self, name: &[u8]) -> bool {
        let mut logged = self.logged.lock();
        logged.len() < NAMES_MAX && !logged.contains(name) && logged.insert(name.into())
    }
}
