//! The database below a node's storage: four ordered trees, and a sync.

use std::fmt::Debug;
use std::fs::File;

use proto_model::Rules;
use sled::IVec;

use super::marker::Marker;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tree {
    Node,
    Log,
    EvenSnapshot,
    OddSnapshot,
}

impl Tree {
    /// The trees' names in sled, in the order of the variants.
    pub(super) const NAMES: [&str; 4] = ["node", "log", "snapshot-0", "snapshot-1"];

    /// The tree of the snapshot of this generation.
    pub(super) fn snapshot(generation: u64) -> Self {
        if generation.is_multiple_of(2) {
            Self::EvenSnapshot
        } else {
            Self::OddSnapshot
        }
    }
}

/// Keys and their values, ascending.
pub(crate) type Records = Box<dyn Iterator<Item = sled::Result<(IVec, IVec)>>>;

/// Changes are visible at once. A crash keeps all changes up to the last sync, and the later ones
/// up to an unknown point, in the order in which they were made. All methods block.
pub(crate) trait Database: Debug + Send + Sync {
    fn get(&self, tree: Tree, key: &[u8]) -> sled::Result<Option<IVec>>;

    /// The records from the key `from` on.
    fn records(&self, tree: Tree, from: &[u8]) -> Records;

    fn insert(&self, tree: Tree, key: &[u8], value: Vec<u8>) -> sled::Result<()>;

    fn remove(&self, tree: Tree, key: &[u8]) -> sled::Result<()>;

    /// Makes all changes durable, and records `write` as the number of the last durable write.
    fn sync(&self, write: u64) -> Result<(), String>;

    /// Durably records that the data needs these rules.
    fn raise_format(&self, _rules: Rules) -> Result<(), String> {
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct SledDatabase {
    pub(super) db: sled::Db,
    /// By [`Tree`].
    pub(super) trees: Vec<sled::Tree>,
    /// The database's file, for `fdatasync`. sled's flush syncs neither the device's cache nor the
    /// file's length.
    pub(super) file: File,
    /// The last field, so that the directory stays locked until the database is closed.
    pub(super) marker: Marker,
}

impl Database for SledDatabase {
    fn get(&self, tree: Tree, key: &[u8]) -> sled::Result<Option<IVec>> {
        self.trees[tree as usize].get(key)
    }

    fn records(&self, tree: Tree, from: &[u8]) -> Records {
        Box::new(self.trees[tree as usize].range(from..))
    }

    fn insert(&self, tree: Tree, key: &[u8], value: Vec<u8>) -> sled::Result<()> {
        self.trees[tree as usize].insert(key, value).map(drop)
    }

    fn remove(&self, tree: Tree, key: &[u8]) -> sled::Result<()> {
        self.trees[tree as usize].remove(key).map(drop)
    }

    fn raise_format(&self, rules: Rules) -> Result<(), String> {
        let raised = self.marker.raise_format(rules);
        raised.map_err(|error| error.to_string())
    }

    fn sync(&self, write: u64) -> Result<(), String> {
        self.db.flush().map_err(|error| error.to_string())?;
        let synced = self.file.sync_data();
        synced.map_err(|error| format!("fdatasync: {error}"))?;
        let marked = self.marker.advance(write);
        marked.map_err(|error| format!("marker: {error}"))
    }
}
