//! Both sides of `GET /v1/store/backup`: serving a copy of the index, and starting an embedded store
//! with the index of the process that it replaces.

use std::io;
use std::path::Path;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use common_server::finding::with_causes;
use common_server::private_files;
use common_server::process_client::ProcessHttpClient;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::disk::{Backup, OpenError, copy, io_error};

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

/// Puts the predecessor's backup into `directory`, if that is empty. The store that opens the directory
/// starts with it. A first process has no predecessor, so a failed download is only logged.
///
/// # Errors
/// If the directory cannot be locked, listed or written. A later start can still copy the index.
pub fn copy_index<'a>(
    predecessor: &'a ProcessHttpClient,
    directory: &'a Path,
) -> BoxFuture<'a, Result<(), OpenError>> {
    Box::pin(async move {
        let Some(_lock) = copy::lock_if_empty(directory)? else {
            return Ok(());
        };

        match download(predecessor, &copy::path(directory)).await {
            Ok(()) => tracing::info!("the index is copied from store.copy_from"),
            Err(DownloadError::Io(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::warn!(
                    %error,
                    "store.copy_from denies access to its index, so this process starts with none; \
                     admit this host there with `--allow api=ADDRESS` and without --private, or give \
                     this process a token that may take backups (access.token_file)"
                );
            }
            Err(DownloadError::Write(error)) => return Err(error),
            Err(error) => {
                let error = with_causes(&error);
                tracing::info!(error, "no index at store.copy_from; starting with none");
            }
        }
        Ok(())
    })
}

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Silent(#[from] Elapsed),
    #[error(transparent)]
    Write(OpenError),
    #[error(transparent)]
    Body(#[from] axum::Error),
}

async fn download(predecessor: &ProcessHttpClient, path: &Path) -> Result<(), DownloadError> {
    let request = async {
        let addresses = predecessor.addresses().await?;
        predecessor.get(&addresses, "/v1/store/backup").await
    };
    let response = timeout(SILENCE_TIMEOUT, request).await??;

    let unwritable = |error| {
        DownloadError::Write(io_error("save the index of store.copy_from to", path)(
            error,
        ))
    };
    let file = private_files::create(path).map_err(unwritable)?;
    let mut file = tokio::fs::File::from_std(file);
    let mut pieces = response.into_body().into_data_stream();
    while let Some(piece) = timeout(SILENCE_TIMEOUT, pieces.try_next()).await?? {
        file.write_all(&piece).await.map_err(unwritable)?;
        // Otherwise a write could go on in the background while the store reads the file.
        file.flush().await.map_err(unwritable)?;
    }
    Ok(())
}
