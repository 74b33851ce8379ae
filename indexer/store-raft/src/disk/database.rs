//! The database below a node's storage: four ordered trees, a sync, and the files of snapshots.

use std::fmt::Debug;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use proto_model::Rules;
use sled::IVec;

/// The folder of snapshot files. In the node's directory itself, they would make that directory look
/// like a backup.
pub(super) const SNAPSHOTS: &str = "snapshots";

/// The file of the snapshot of this generation.
pub(super) fn snapshot_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(SNAPSHOTS).join(format!("{generation}.kva"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SledTreeId {
    Node,
    Log,
    EvenSnapshot,
    OddSnapshot,
}

impl SledTreeId {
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

/// The content of a file, in order.
pub(crate) type FileParts<'a> = &'a mut dyn Iterator<Item = io::Result<Vec<u8>>>;

/// Changes of trees are visible at once. A crash keeps all changes up to the last sync, and the later ones
/// up to an unknown point, in the order in which they were made. All methods block.
pub(crate) trait Database: Debug + Send + Sync {
    fn get(&self, tree: SledTreeId, key: &[u8]) -> sled::Result<Option<IVec>>;

    /// The records from the key `from` on.
    fn records(&self, tree: SledTreeId, from: &[u8]) -> Records;

    fn insert(&self, tree: SledTreeId, key: &[u8], value: Vec<u8>) -> sled::Result<()>;

    fn remove(&self, tree: SledTreeId, key: &[u8]) -> sled::Result<()>;

    /// Makes all changes durable, and records `write` as the number of the last durable write.
    fn sync(&self, write: u64) -> Result<(), String>;

    /// The time of a sync. A simulation has one thread, and cannot block in [`sync`](Self::sync).
    #[cfg(test)]
    fn simulated_latency(&self) -> futures::future::BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Durably writes a snapshot's file, and returns its length.
    fn write_file(&self, generation: u64, parts: FileParts<'_>) -> io::Result<u64>;

    /// A snapshot's file, and its length.
    fn open_file(&self, generation: u64) -> io::Result<(Box<dyn Read>, u64)>;

    /// Removes all files of snapshots, finished or not, except that of generation `kept`.
    fn remove_files_except(&self, kept: Option<u64>) -> io::Result<()>;

    /// Moves up to this many pages out of the parts of the file that are mostly free.
    fn move_pages(&self, _pages: usize) -> sled::Result<()> {
        Ok(())
    }

    /// Durably records that the data needs these rules.
    fn raise_format(&self, _rules: Rules) -> Result<(), String> {
        Ok(())
    }
}
