//! Both sides of `GET /v1/store/backup`: serving a copy of the index, and starting an embedded store
//! with the index of the process that it replaces.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use common_server::diagnosis::with_causes;
use common_server::process_client::ProcessHttpClient;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use tempfile::{NamedTempFile, PathPersistError};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::disk::Backup;

/// Pieces of a backup that are buffered ahead of the client, about a megabyte each.
const PIECES_AHEAD: usize = 4;

/// How long the predecessor may be silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a copy of the index, as the single file that a standalone's data directory needs.
pub fn backup_route(take_backup: impl Fn() -> Backup + Clone + Send + Sync + 'static) -> Router {
    let answer = move || async move { backup_response(take_backup()) };
    Router::new().route("/v1/store/backup", get(answer))
}

fn backup_response(backup: Backup) -> Response {
    let disposition = format!("attachment; filename=\"{}\"", backup.file_name());

    let (sender, mut pieces) = mpsc::channel(PIECES_AHEAD);
    tokio::task::spawn_blocking(move || {
        for piece in backup.bytes() {
            if sender.blocking_send(piece).is_err() {
                return;
            }
        }
    });
    let pieces = futures::stream::poll_fn(move |context| pieces.poll_recv(context));

    let headers = [
        (CONTENT_DISPOSITION, disposition.as_str()),
        (CONTENT_TYPE, "application/octet-stream"),
    ];
    (headers, Body::from_stream(pieces)).into_response()
}

/// Puts the predecessor's backup into `directory`, if that is empty, and returns the file. A first
/// process has no predecessor, so a failure is only logged.
pub fn copy_index<'a>(
    predecessor: &'a ProcessHttpClient,
    directory: &'a Path,
) -> BoxFuture<'a, Option<PathBuf>> {
    Box::pin(async move {
        if std::fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some()) {
            return None;
        }

        let copied = download(predecessor, directory).await;
        match &copied {
            Ok(_) => tracing::info!("the index is copied from store.copy_from"),
            Err(DownloadError::Io(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::warn!(
                    %error,
                    "store.copy_from denies access to its index, so this process starts with none; \
                     give it a token that may take backups (access.token_file), and do not start the \
                     other one with --private"
                );
            }
            Err(error) => {
                let error = with_causes(error);
                tracing::info!(error, "no index at store.copy_from; starting with none");
            }
        }
        copied.ok()
    })
}

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Silent(#[from] Elapsed),
    #[error("the response names no file")]
    NoFileName,
    #[error("{}", .0.display())]
    Directory(PathBuf, #[source] io::Error),
    #[error(transparent)]
    Body(#[from] axum::Error),
    #[error(transparent)]
    Persist(#[from] PathPersistError),
}

async fn download(
    predecessor: &ProcessHttpClient,
    directory: &Path,
) -> Result<PathBuf, DownloadError> {
    let request = async {
        let addresses = predecessor.addresses().await?;
        predecessor.get(&addresses, "/v1/store/backup").await
    };
    let response = timeout(SILENCE_TIMEOUT, request).await??;
    let path = directory.join(file_name(response.headers()).ok_or(DownloadError::NoFileName)?);

    // The file gets its name only when it is complete.
    let temporary = std::fs::create_dir_all(directory)
        .and_then(|()| NamedTempFile::new_in(directory))
        .map_err(|error| DownloadError::Directory(directory.to_owned(), error))?;
    let (file, temporary_path) = temporary.into_parts();
    let mut file = tokio::fs::File::from_std(file);

    let mut pieces = response.into_body().into_data_stream();
    while let Some(piece) = timeout(SILENCE_TIMEOUT, pieces.try_next()).await?? {
        file.write_all(&piece).await?;
    }

    file.flush().await?;
    file.sync_all().await?;
    temporary_path.persist(&path)?;
    Ok(path)
}

/// The name in `Content-Disposition`, without any folder.
fn file_name(headers: &HeaderMap) -> Option<&Path> {
    let disposition = headers.get(CONTENT_DISPOSITION)?.to_str().ok()?;
    let quoted = disposition.split('"').nth(1)?;
    Path::new(quoted).file_name().map(Path::new)
}
