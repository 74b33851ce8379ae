//! openraft's suite for storages.

use indexer_store_raft::disk::{DiskSettings, NodeDisk};
use indexer_store_raft::types::{NodeId, TypeConfig};
use openraft::StorageError;
use openraft::testing::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::disk::machine::CountingMachine;

struct Builder {
    options: DiskSettings,
}

impl StoreBuilder<TypeConfig, NodeDisk, CountingMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, NodeDisk, CountingMachine), StorageError<NodeId>> {
        let directory = tempfile::tempdir().expect("a directory");
        let options = DiskSettings {
            purge_waits: false,
            ..self.options.clone()
        };
        let disk = NodeDisk::open(directory.path(), options, 0).expect("it opens");
        let machine = CountingMachine::new(disk.clone());
        Ok((directory, disk, machine))
    }
}

#[test]
fn openraft_storage_suite_passes() {
    let options = DiskSettings::default();
    if let Err(error) = Suite::test_all(Builder { options }) {
        panic!("{error}");
    }
}

/// As above, with every read from disk.
#[test]
fn openraft_storage_suite_passes_without_log_cache() {
    let options = DiskSettings {
        tail_bytes: 0,
        ..DiskSettings::default()
    };
    if let Err(error) = Suite::test_all(Builder { options }) {
        panic!("{error}");
    }
}
