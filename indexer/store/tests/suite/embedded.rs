//! The suite on the embedded store, in memory and on a disk.

use std::time::Duration;

use indexer_store::conformance::RequiredStoreSetup;
use indexer_store::{EmbeddedSettings, EmbeddedStore, StateSettings};

fn options(setup: RequiredStoreSetup) -> EmbeddedSettings {
    let plain = StateSettings {
        heartbeat: Duration::from_millis(50),
        ..Default::default()
    };
    let state = match setup {
        RequiredStoreSetup::Plain => plain,
        RequiredStoreSetup::ShortRing => StateSettings {
            ring_bytes: 1 << 14,
            ..plain
        },
    };
    EmbeddedSettings {
        state,
        ..Default::default()
    }
}

mod in_memory {
    use super::{EmbeddedStore, RequiredStoreSetup, options};

    async fn make(setup: RequiredStoreSetup) -> EmbeddedStore {
        EmbeddedStore::in_memory(options(setup))
    }

    indexer_store::conformance_suite!(make);
}

mod on_disk {
    use std::sync::Arc;

    use async_trait::async_trait;
    use indexer_store::{
        AppendError, Appended, IndexWatch, IndexWriter, JournalSettings, WatchStream,
    };
    use proto_model::Batch;

    use super::{EmbeddedStore, RequiredStoreSetup, options};

    /// A store and its directory, which goes when the store does.
    struct OnDisk {
        store: Arc<EmbeddedStore>,
        _directory: tempfile::TempDir,
    }

    #[async_trait]
    impl IndexWriter for OnDisk {
        async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
            self.store.append(batch).await
        }
    }

    impl IndexWatch for OnDisk {
        fn watch_from(&self, after: Option<indexer_store::Position>) -> WatchStream {
            self.store.watch_from(after)
        }
    }

    async fn make(setup: RequiredStoreSetup) -> OnDisk {
        let directory = tempfile::tempdir().expect("a directory");
        // Short journals, so that the suite also runs while snapshots are written.
        let disk = JournalSettings {
            journal_bytes: 1 << 13,
            ..JournalSettings::default()
        };
        let store = EmbeddedStore::open(directory.path(), options(setup), disk).expect("opens");
        OnDisk {
            store: Arc::new(store),
            _directory: directory,
        }
    }

    indexer_store::conformance_suite!(make);
}
