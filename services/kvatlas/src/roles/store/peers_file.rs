//! Follows `store.peers` in the configuration file, so that a store grows without a restart.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use indexer_store_raft::RaftStore;
use services_commands::RoleFlags;
use services_config::{ConfigArgs, Role};

const READ_EVERY: Duration = Duration::from_secs(2);

pub(super) struct PeersFile {
    path: PathBuf,
    source: ConfigArgs,
    flags: Vec<(String, String)>,
    last_content: Option<Vec<u8>>,
}

impl PeersFile {
    /// `None` without a file that can be read twice, which a pipe cannot.
    pub(super) fn of(source: &ConfigArgs, flags: &RoleFlags) -> Option<Self> {
        let path = source.config.clone().filter(|path| path.is_file())?;
        Some(Self {
            path,
            source: source.clone(),
            flags: flags.settings.clone(),
            last_content: None,
        })
    }

    /// Gives the node each new value, for as long as the process runs.
    pub(super) async fn follow(mut self, node: Arc<RaftStore>) {
        loop {
            tokio::time::sleep(READ_EVERY).await;

            let node = Arc::clone(&node);
            let read = tokio::task::spawn_blocking(move || {
                self.read(&node);
                self
            });
            let Ok(file) = read.await else {
                return;
            };
            self = file;
        }
    }

    /// Blocks. Variables and flags take precedence over the file, as they do at the start.
    fn read(&mut self, node: &RaftStore) {
        let content = fs::read(&self.path).ok();
        // An editor may have emptied the file, and not yet written it.
        let is_empty = content.as_ref().is_some_and(Vec::is_empty);
        if is_empty || content == self.last_content {
            return;
        }
        self.last_content = content;

        match services_config::load(&self.source, self.flags.clone(), Some(Role::Store)) {
            Ok(config) => {
                if node.set_peers(config.store.members().collect()) {
                    tracing::info!(peers = ?config.store.peers, "store.peers has changed");
                }
            }
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "the changed configuration cannot be used, so store.peers stays as it is"
            ),
        }
    }
}
