//! Downloads a model's files at the revision's current commit into the cache.

use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::cache::{self, Snapshot};
use super::client::{Client, Fetched};
use super::{HubError, HubModel, HubSettings};
use crate::model::{FILES, TOKENIZER_FILE};
use crate::with_causes;

/// Timeout for resolving the revision when a cached commit is available as a fallback.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn fetch(
    config: &HubSettings,
    model: &HubModel,
    note_progress: &dyn Fn(),
) -> Result<PathBuf, HubError> {
    let cached = cache::find(&config.cache, model).filter(Snapshot::is_usable);
    let error = match download_missing(config, model, cached.as_ref(), note_progress) {
        Ok(snapshot) => return Ok(snapshot.path),
        // A cached copy must not hide that the model or revision does not exist.
        Err(error @ HubError::NotFound { .. }) => return Err(error),
        Err(error) => error,
    };
    let Some(cached) = cached else {
        return Err(error);
    };

    tracing::warn!(
        model = model.name(),
        revision = model.revision(),
        commit = cached.commit,
        error = with_causes(&error),
        "the hub cannot be asked for the model's newest commit; the cache's is used"
    );
    Ok(cached.path)
}

fn download_missing(
    config: &HubSettings,
    model: &HubModel,
    cached: Option<&Snapshot>,
    note_progress: &dyn Fn(),
) -> Result<Snapshot, HubError> {
    let is_complete = |snapshot: &Snapshot| FILES.iter().all(|(file, _)| snapshot.knows(file));
    // A commit never changes.
    if let Some(snapshot) = cached
        && snapshot.commit == model.revision()
        && is_complete(snapshot)
    {
        return Ok(snapshot.clone());
    }

    let client = Client::new(config, note_progress)?;
    let timeout = match cached {
        Some(_) => COMMIT_TIMEOUT.min(config.timeout),
        None => config.timeout,
    };
    let tokenizer_url = file_url(model, model.revision(), TOKENIZER_FILE);
    let named_commit = if model.is_commit() {
        Some(model.revision().to_owned())
    } else {
        client.commit(&tokenizer_url, timeout)?
    };

    let mut tokenizer = None;
    let commit = match (&named_commit, cached) {
        (Some(commit), _) => commit.clone(),
        // A mirror that names no commit cannot say whether there is a newer one.
        (None, Some(cached)) => return Ok(cached.clone()),
        // The tokenizer's hash stands in for the commit.
        (None, None) => {
            let (_, limit) = FILES[0];
            let fetched = client
                .get(&tokenizer_url, limit)?
                .ok_or_else(|| client.not_found(&tokenizer_url))?;
            let identity = sha256(&fetched.content);
            tokenizer = Some(fetched);
            identity
        }
    };
    let snapshot =
        Snapshot::at(&config.cache, model, &commit).ok_or_else(|| HubError::Damaged {
            url: tokenizer_url.clone(),
            reason: "the hub names a commit that is none",
        })?;

    let revision = named_commit.as_deref().unwrap_or_else(|| model.revision());
    let added = add_missing_files(&client, model, revision, &snapshot, tokenizer)?;
    if added > 0 {
        tracing::info!(model = model.name(), commit, "model files downloaded");
    }

    if let Err(error) = snapshot.finish(model.revision()) {
        tracing::warn!(
            model = model.name(),
            error = with_causes(&error),
            "the cache cannot note the newest commit; without the hub an older one will be used"
        );
    }
    Ok(snapshot)
}

/// Downloads the files that the snapshot does not know, and returns their number. `tokenizer` is
/// the first of [`FILES`], if the caller has downloaded it already.
fn add_missing_files(
    client: &Client<'_>,
    model: &HubModel,
    revision: &str,
    snapshot: &Snapshot,
    mut tokenizer: Option<Fetched>,
) -> Result<usize, HubError> {
    let mut added = 0;
    for (file, limit) in FILES.iter().filter(|(file, _)| !snapshot.knows(file)) {
        let url = file_url(model, revision, file);
        let fetched = match tokenizer.take() {
            Some(fetched) => Some(fetched),
            None => client.get(&url, *limit)?,
        };

        match fetched {
            Some(fetched) => add(snapshot, &url, file, &fetched)?,
            None if *file == TOKENIZER_FILE => return Err(client.not_found(&url)),
            None => snapshot.add_absent(file)?,
        }
        added += 1;
    }
    Ok(added)
}

/// A file's path below the hub's endpoint.
fn file_url(model: &HubModel, revision: &str, file: &str) -> String {
    format!("/{}/resolve/{revision}/{file}", model.name())
}

fn add(snapshot: &Snapshot, url: &str, file: &str, fetched: &Fetched) -> Result<(), HubError> {
    let identity = sha256(&fetched.content);
    let announced = fetched.sha256.as_ref();
    if announced.is_some_and(|announced| *announced != identity) {
        return Err(HubError::Damaged {
            url: url.to_owned(),
            reason: "its SHA-256 is not the announced one",
        });
    }
    snapshot.add(file, &identity, &fetched.content)
}

fn sha256(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}
