//! Keeps the drains and the loaded adapters of a single process across its restart.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use common_live::LiveViewMember;
use indexer_store::IndexWriter;
use indexer_store::snapshot_file::write_durably;
use pool_monitor::{AdapterCommandRecord, Engines};
use proto_model::{Batch, Command, DrainChange, DrainRecord};
use router_admin::PoolAdmin;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// The folder loses files that are not written for an hour.
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct SavedCommands {
    drains: Vec<DrainRecord>,
    adapters: Vec<AdapterCommandRecord>,
}

pub(super) struct CommandsFile {
    pub(super) path: PathBuf,
    /// False if the store keeps the drains.
    pub(super) has_drains: bool,
}

impl CommandsFile {
    pub(super) async fn restore(&self, store: &dyn IndexWriter, engines: &Engines) {
        let saved = match self.read().await {
            Ok(saved) => saved,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => return self.warn(&error),
        };
        engines.restore_adapters(saved.adapters);

        if self.has_drains && !saved.drains.is_empty() {
            let commands = vec![Command::ChangeDrains(DrainChange {
                ended: Vec::new(),
                begun: saved.drains,
            })];
            if let Err(error) = store.append(&Batch { commands }).await {
                self.warn(&error);
            }
        }
    }

    /// Runs until `stop`.
    pub(super) async fn keep_saving(
        self,
        admin: Arc<PoolAdmin>,
        member: Arc<LiveViewMember>,
        stop: CancellationToken,
    ) {
        let mut current = SavedCommands::default();
        let mut adapter_cursor = 0;
        let mut written: Option<(SavedCommands, Instant)> = None;

        let mut drain_updates = member.drain_updates();
        let mut is_running = true;
        while is_running {
            tokio::select! {
                Ok(()) = drain_updates.changed() => {}
                () = sleep(WATCH_INTERVAL) => {}
                () = stop.cancelled() => is_running = false,
            }

            if self.has_drains {
                let Some(drains) = admin.drains.records() else {
                    continue;
                };
                current.drains = drains;
            }
            if !admin
                .engines
                .adapter_records(&mut adapter_cursor)
                .is_empty()
            {
                current.adapters = admin.engines.adapters_to_save();
            }

            let is_written = |(saved, at): &(SavedCommands, Instant)| {
                *saved == current && at.elapsed() < REWRITE_INTERVAL
            };
            if !written.as_ref().is_some_and(is_written) {
                if let Err(error) = self.write(&current).await {
                    self.warn(&error);
                }
                written = Some((current.clone(), Instant::now()));
            }
        }
    }

    async fn read(&self) -> io::Result<SavedCommands> {
        Ok(serde_json::from_slice(&tokio::fs::read(&self.path).await?)?)
    }

    async fn write(&self, commands: &SavedCommands) -> io::Result<()> {
        if *commands == SavedCommands::default() {
            return match tokio::fs::remove_file(&self.path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        }

        let (path, bytes) = (self.path.clone(), serde_json::to_vec(commands)?);
        let writing = move || write_durably(&path, std::iter::once(Ok(bytes)));
        tokio::task::spawn_blocking(writing).await?.map(drop)
    }

    fn warn(&self, error: &dyn std::error::Error) {
        tracing::warn!(
            file = %self.path.display(),
            %error,
            "drains and adapters do not outlast a restart: check TMPDIR, and `kvatlas pool` after a restart"
        );
    }
}
