//! The LoRA adapters that operators have loaded through KVAtlas, which engines get when they join or restart.
//!
//! Every picker has the whole table and tells it to the others, so the table lasts as long as any picker. The
//! newest record for a name and a base model wins. An unload leaves a record without a path.
//!
//! Sending news takes fewer rights than administering engines. So another picker's load counts only once an
//! engine of this pool has listed the adapter with that path. No record unloads anything, so an unload needs no proof.

mod commands;
mod loading;
mod saved;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

pub(crate) use self::commands::AdapterCommand;
pub(crate) use self::loading::missing_adapter;
use crate::{Engine, Engines};

/// Beyond this, the oldest records go: first unloads, then unconfirmed loads.
const RECORDS_MAX: usize = 4_096;
/// The limit on a record's texts together.
const RECORD_BYTES_MAX: usize = 2_048;
/// A record from further in the future is ignored, so that a later command can always have a higher version.
const CLOCK_SKEW_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// Lists of models are read every 2 s.
const LIST_AGE_MAX: Duration = Duration::from_secs(3);
/// How often the engines' lists of models are compared with the kept adapters.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// An operator's last command for an adapter at the engines of one base model.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AdapterCommandRecord {
    /// Milliseconds since the Unix epoch, and above that of the record that it replaces. Records are ordered by
    /// this field first.
    pub version: u64,
    pub name: String,
    pub base_model: String,
    /// `None` after an unload.
    pub path: Option<String>,
    /// The command's options that were `true`, such as SGLang's `pinned`.
    pub options: Vec<String>,
}

#[derive(Default)]
pub(crate) struct KeptAdapters {
    /// By name and base model.
    entries: BTreeMap<(String, String), KeptAdapter>,
    /// Counts the changes at this picker.
    changes: u64,
    last_change_at: Option<Instant>,
}

struct KeptAdapter {
    record: Arc<AdapterCommandRecord>,
    is_confirmed: bool,
    /// The number of its last change.
    change: u64,
    /// Until then an engine's list may be older than the command.
    newer_than_lists_until: Instant,
}

impl Engines {
    /// The records that have changed since `cursor`, which begins at 0 and is advanced.
    pub fn adapter_records(&self, cursor: &mut u64) -> Vec<Arc<AdapterCommandRecord>> {
        self.shared
            .kept_adapters
            .borrow()
            .changed_since(cursor, |_| true)
    }

    /// Takes another picker's record.
    pub fn take_adapter_record(&self, record: AdapterCommandRecord) {
        if record.version > unix_time_ms() + CLOCK_SKEW_MS_MAX {
            return;
        }

        let table = &self.shared.kept_adapters;
        if table.send_if_modified(|table| table.merge(record, false)) {
            self.shared.next_generation();
        }
    }

    pub(crate) async fn keep_confirming_adapters(&self) {
        let table = &self.shared.kept_adapters;
        let mut examined = (0, 0);
        loop {
            sleep(WATCH_INTERVAL).await;

            // A command overrules the engines' lists for a while, and cached sets of engines must follow.
            let last_change_at = table.borrow().last_change_at;
            if last_change_at.is_some_and(|at| at.elapsed() < 2 * LIST_AGE_MAX) {
                self.shared.next_generation();
            }

            let state = (self.generation(), table.borrow().changes);
            if std::mem::replace(&mut examined, state) == state {
                continue;
            }

            self.confirm_adapters();
        }
    }

    /// Lets the loads of other pickers count that an engine lists.
    pub fn confirm_adapters(&self) {
        let table = &self.shared.kept_adapters;
        let snapshot = self.current();
        let is_open = |kept: &KeptAdapter| !kept.is_confirmed && kept.record.path.is_some();
        let unconfirmed = table.borrow().changed_since(&mut 0, is_open);
        for record in unconfirmed {
            if snapshot.all().any(|engine| record.is_listed_by(engine)) {
                table.send_if_modified(|table| table.merge(Arc::unwrap_or_clone(record), true));
            }
        }
    }
}

impl KeptAdapters {
    /// Whether the adapter was unloaded, and is kept for no base model.
    pub(crate) fn is_unloaded(&self, name: &str) -> bool {
        let mut entries = self.entries_of(name).peekable();
        entries.peek().is_some() && entries.all(|kept| kept.record.path.is_none())
    }

    /// An adapter that an engine lists long after its unload has been loaded again.
    pub(crate) fn is_unloaded_from(&self, base_model: &str, name: &str, is_listed: bool) -> bool {
        self.entries_of(name).any(|kept| {
            kept.record.base_model == base_model
                && kept.record.path.is_none()
                && (!is_listed || Instant::now() < kept.newer_than_lists_until)
        })
    }

    /// Just after a load, the engines' lists may still have the path before it.
    pub(crate) fn has_other_path(&self, base_model: &str, name: &str, path: &str) -> bool {
        self.entries_of(name).any(|kept| {
            kept.is_confirmed
                && kept.record.base_model == base_model
                && kept.record.path.as_ref().is_some_and(|own| own != path)
                && Instant::now() >= kept.newer_than_lists_until
        })
    }

    fn entries_of(&self, name: &str) -> impl Iterator<Item = &KeptAdapter> {
        let from_name = self.entries.range((name.to_owned(), String::new())..);
        from_name
            .map(|(_, kept)| kept)
            .take_while(move |kept| kept.record.name == name)
    }

    /// Records a command at this picker.
    fn write(&mut self, mut record: AdapterCommandRecord) {
        let replaced = self.entries.get(&record.key());
        let next_version = replaced.map_or(0, |kept| kept.record.version.saturating_add(1));

        record.version = next_version.max(unix_time_ms());
        self.merge(record, true);
    }

    /// Returns whether the record is newer than the known one, or confirms it.
    fn merge(&mut self, record: AdapterCommandRecord, is_confirmed: bool) -> bool {
        let key = record.key();
        let is_known =
            |kept: &KeptAdapter| (&*kept.record, kept.is_confirmed) >= (&record, is_confirmed);
        if record.bytes() > RECORD_BYTES_MAX || self.entries.get(&key).is_some_and(is_known) {
            return false;
        }

        self.changes += 1;
        self.last_change_at = Some(Instant::now());
        let age = Duration::from_millis(unix_time_ms().saturating_sub(record.version));
        let kept = KeptAdapter {
            record: Arc::new(record),
            is_confirmed,
            change: self.changes,
            newer_than_lists_until: Instant::now() + LIST_AGE_MAX.saturating_sub(age),
        };
        self.entries.insert(key, kept);

        let worth = |kept: &&KeptAdapter| {
            (
                kept.record.path.is_some(),
                kept.is_confirmed,
                kept.record.version,
            )
        };
        if self.entries.len() > RECORDS_MAX
            && let Some(least) = self.entries.values().min_by_key(worth)
        {
            let key = least.record.key();
            self.entries.remove(&key);
        }
        true
    }

    fn changed_since(
        &self,
        cursor: &mut u64,
        is_wanted: impl Fn(&KeptAdapter) -> bool,
    ) -> Vec<Arc<AdapterCommandRecord>> {
        let since = std::mem::replace(cursor, self.changes);
        if since == self.changes {
            return Vec::new();
        }

        self.entries
            .values()
            .filter(|kept| kept.change > since && is_wanted(kept))
            .map(|kept| Arc::clone(&kept.record))
            .collect()
    }

    fn is_current(&self, record: &AdapterCommandRecord) -> bool {
        let kept = self.entries.get(&record.key());
        kept.is_some_and(|kept| *kept.record == *record)
    }
}

impl AdapterCommandRecord {
    fn key(&self) -> (String, String) {
        (self.name.clone(), self.base_model.clone())
    }

    fn bytes(&self) -> usize {
        let names = [&self.name, &self.base_model].into_iter();
        let texts = names.chain(&self.path).chain(&self.options);
        texts.map(|text| size_of::<String>() + text.len()).sum()
    }

    fn is_listed_by(&self, engine: &Engine) -> bool {
        let models = engine.models().filter(|_| engine.peer().is_none());
        let listed = models.as_ref().and_then(|models| models.find(&self.name));
        listed.is_some_and(|listed| listed.root == self.path)
            && engine.lists_as_base(&self.base_model)
    }
}

fn unix_time_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(version: u64, name: &str, path: Option<&str>) -> AdapterCommandRecord {
        AdapterCommandRecord {
            version,
            name: name.to_owned(),
            path: path.map(str::to_owned),
            ..AdapterCommandRecord::default()
        }
    }

    #[test]
    fn an_unload_outlasts_the_load_of_a_picker_whose_clock_is_ahead() {
        let load = record(u64::MAX / 2, "sql", Some("/sql"));
        let mut table = KeptAdapters::default();
        assert!(table.merge(load.clone(), false));
        assert!(!table.merge(load.clone(), false), "an echo is no change");

        table.write(record(0, "sql", None));
        assert!(!table.is_current(&load));
        assert!(!table.merge(load, true));
    }

    #[test]
    fn unloaded_and_unconfirmed_adapters_evict_no_loaded_one() {
        let loaded = record(0, "sql", Some("/sql"));
        let mut table = KeptAdapters::default();
        table.merge(loaded.clone(), true);

        for number in 1..RECORDS_MAX as u64 + 10 {
            let path = (number > 5).then_some("/other");
            table.merge(record(number, &number.to_string(), path), false);
        }
        assert_eq!(table.entries.len(), RECORDS_MAX);
        assert!(table.is_current(&loaded));
    }
}
