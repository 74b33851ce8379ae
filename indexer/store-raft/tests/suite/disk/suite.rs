//! openraft's suite for storages.

use indexer_store_raft::disk::{DiskSettings, NodeDisk};
use indexer_store_raft::types::TypeConfig;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::disk::machine::CountingMachine;

struct Builder {
    options: DiskSettings,
}

impl StoreBuilder<TypeConfig, NodeDisk, CountingMachine, TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(TempDir, NodeDisk, CountingMachine), StorageError<TypeConfig>> {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_storage_suite_passes() {
    let options = DiskSettings::default();
    if let Err(error) = Box::pin(Suite::test_all(Builder { options })).await {
        panic!("{error}");
    }
}

/// As above, with every read from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_storage_suite_passes_without_log_cache() {
    let options = DiskSettings {
        tail_bytes: 0,
        ..DiskSettings::default()
    };
    if let Err(error) = Box::pin(Suite::test_all(Builder { options })).await {
        panic!("{error}");
    }
}
