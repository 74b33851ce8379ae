//! Starts an embedded store with the index of the process that it replaces.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use axum::http::header::CONTENT_DISPOSITION;
use common_server::peer::PeerClient;
use futures::TryStreamExt;
use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// How long the predecessor may be silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Puts the predecessor's backup into `directory`, if that is empty, and returns the file. A first
/// process has no predecessor, so a failure is only logged.
pub(super) async fn copy_index(predecessor: &PeerClient, directory: &Path) -> Option<PathBuf> {
    if std::fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some()) {
        return None;
    }
    let copied = download(predecessor, directory).await;
    match &copied {
        Ok(_) => tracing::info!("the index is copied from store.copy_from"),
        Err(error) if is_refusal(error) => tracing::warn!(
            %error,
            "store.copy_from refuses its index, so this process starts with none; give it a token \
             that may take backups (access.token_file), and do not start the other one with --private"
        ),
        Err(error) => {
            let error = format!("{error:#}");
            tracing::info!(error, "no index at store.copy_from; starting with none");
        }
    }
    copied.ok()
}

fn is_refusal(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref().map(std::io::Error::kind);
    kind == Some(std::io::ErrorKind::PermissionDenied)
}

async fn download(predecessor: &PeerClient, directory: &Path) -> Result<PathBuf> {
    let asked = async {
        let addresses = predecessor.addresses().await?;
        predecessor.get(&addresses, "/v1/store/backup").await
    };
    let (head, body) = timeout(SILENCE_TIMEOUT, asked).await??.into_parts();
    let disposition = head.headers.get(CONTENT_DISPOSITION);
    let name = disposition.and_then(|value| value.to_str().ok()?.split('"').nth(1));
    let name = name.and_then(|name| Path::new(name).file_name());
    let path = directory.join(name.context("the answer names no file")?);
    let file = std::fs::create_dir_all(directory).and_then(|()| NamedTempFile::new_in(directory));
    let file = file.map_err(|error| anyhow!("{}: {error}", directory.display()));
    let (file, partial) = file?.into_parts();
    let (mut file, mut pieces) = (tokio::fs::File::from_std(file), body.into_data_stream());
    while let Some(piece) = timeout(SILENCE_TIMEOUT, pieces.try_next()).await?? {
        file.write_all(&piece).await?;
    }
    file.flush().await?;
    file.sync_all().await?;
    partial.persist(&path)?;
    Ok(path)
}
