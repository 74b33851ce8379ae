//! Downloads a model's files at the revision's current commit into the cache.

use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::cache::{self, Snapshot};
use super::client::{Client, FetchedFile};
use super::{HubError, HubModel, HubSettings};
use crate::causes::with_causes;
use crate::model::{
    OPTIONAL_FILES, TIKTOKEN_FILE, TOKENIZER_FILE, VOCABULARY_FILES, has_vocabulary,
};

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
    let is_complete =
        |snapshot: &Snapshot| OPTIONAL_FILES.iter().all(|(file, _)| snapshot.knows(file));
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
    let named_commit = if model.is_commit() {
        Some(model.revision().to_owned())
    } else {
        let (_, commit) = first_vocabulary(&client, model, |url, _| client.commit(url, timeout))?;
        commit
    };

    let mut vocabulary = None;
    let commit = match (&named_commit, cached) {
        (Some(commit), _) => commit.clone(),
        // A mirror that names no commit cannot say whether there is a newer one.
        (None, Some(cached)) => return Ok(cached.clone()),
        // The vocabulary's hash stands in for the commit.
        (None, None) => {
            let (file, fetched) = first_vocabulary(&client, model, |url, limit| {
                client.get(url, limit)?.ok_or_else(|| client.not_found(url))
            })?;
            let identity = sha256(&fetched.content);
            vocabulary = Some((file, fetched));
            identity
        }
    };
    let snapshot =
        Snapshot::at(&config.cache, model, &commit).ok_or_else(|| HubError::Damaged {
            url: file_url(model, model.revision(), TOKENIZER_FILE),
            reason: "the hub names a commit that is none",
        })?;

    let revision = named_commit.as_deref().unwrap_or_else(|| model.revision());
    let added = add_missing_files(&client, model, revision, &snapshot, vocabulary)?;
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

/// Calls `ask` with the URL and size limit of each vocabulary file, until the hub has one. Returns
/// that file's name with the answer.
fn first_vocabulary<T>(
    client: &Client<'_>,
    model: &HubModel,
    ask: impl Fn(&str, u64) -> Result<T, HubError>,
) -> Result<(&'static str, T), HubError> {
    for (file, limit) in VOCABULARY_FILES {
        match ask(&file_url(model, model.revision(), file), limit) {
            Err(HubError::NotFound { .. }) => {}
            answer => return Ok((file, answer?)),
        }
    }
    Err(client.not_found(&file_url(model, model.revision(), TOKENIZER_FILE)))
}

/// Downloads the files that the snapshot does not know, and returns their number. `downloaded` is
/// a file that the caller has already.
fn add_missing_files(
    client: &Client<'_>,
    model: &HubModel,
    revision: &str,
    snapshot: &Snapshot,
    mut downloaded: Option<(&str, FetchedFile)>,
) -> Result<usize, HubError> {
    let mut added = 0;
    let mut absent = Vec::new();
    for (file, limit) in VOCABULARY_FILES.into_iter().chain(OPTIONAL_FILES) {
        let is_unused = file == TIKTOKEN_FILE && snapshot.has(TOKENIZER_FILE);
        if is_unused || snapshot.knows(file) {
            continue;
        }

        let url = file_url(model, revision, file);
        let fetched = match downloaded.take_if(|(name, _)| *name == file) {
            Some((_, fetched)) => Some(fetched),
            None => client.get(&url, limit)?,
        };

        match fetched {
            Some(fetched) => add(snapshot, &url, file, &fetched)?,
            None => absent.push(file),
        }
        added += 1;
    }

    // A mirror that lacks the commit may get it later, so nothing is noted as absent then.
    if !has_vocabulary(&snapshot.path) {
        return Err(client.not_found(&file_url(model, revision, TOKENIZER_FILE)));
    }
    for file in absent {
        snapshot.add_absent(file)?;
    }
    Ok(added)
}

/// A file's path below the hub's endpoint.
fn file_url(model: &HubModel, revision: &str, file: &str) -> String {
    format!("/{}/resolve/{revision}/{file}", model.name())
}

fn add(snapshot: &Snapshot, url: &str, file: &str, fetched: &FetchedFile) -> Result<(), HubError> {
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
