//! Support for upgrades from the first release.
//!
//! That release's stores and scorers cannot read the key spaces of hybrid and draft models. While
//! `ingest.older_readers` is set, messages with such key spaces are stored as unreadable.

use common_server::finding::FindingKind;
use proto_model::Change;

use super::{TranslateContext, Translator};
use crate::findings::FindingText;
use crate::translate::pending::PendingMessage;

impl Translator {
    /// Discards the message's changes if it names a key space that the first release cannot read.
    pub(super) fn withhold_from_older_readers(
        &self,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let is_in_group = |change: &Change| matches!(change, Change::StoredInGroup(_));
        let has_new_space = pending
            .spaces
            .iter()
            .any(|space| space.is_unreadable_by_first_release());
        if !has_new_space && !pending.message.changes.iter().any(is_in_group) {
            return;
        }

        self.report(FindingKind::Unreadable, context, || FindingText {
            seen: "events of a hybrid or draft model, which are left out".to_owned(),
            expected: "events that older stores and scorers can read".to_owned(),
            fix: "remove ingest.older_readers when all processes are upgraded".to_owned(),
        });
        pending.make_unreadable();
    }
}
