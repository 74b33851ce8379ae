//! Finds models by hub name, as `huggingface_hub` does: resolves the revision to its current
//! commit, and downloads the files that the local cache lacks.

mod cache;
mod client;
mod download;
mod variables;

pub use variables::Proxies;

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

/// Where hub models are found, and whether the network may be used.
#[derive(Clone)]
pub struct HubSettings {
    /// The cache directory, with one `models--ORG--NAME` directory per model.
    pub cache: PathBuf,
    /// The hub, or a mirror of it: `https://host[:port][/path]`, or `http://`.
    pub endpoint: String,
    /// Sent to the endpoint's own host only.
    pub token: Option<String>,
    /// A file with the token, used if `token` is empty. It is read for each model, so a new token
    /// takes effect at once. A missing file means no token.
    pub token_file: Option<PathBuf>,
    pub proxies: Proxies,
    /// Use what is in the cache and nothing else.
    pub offline: bool,
    /// How long one file may take, from connecting to its last byte.
    pub timeout: Duration,
}

impl HubSettings {
    /// The directory with the model's files at the revision's current commit. Downloads what the
    /// cache lacks. If the hub is unreachable, the last cached commit is used. Blocks.
    pub fn fetch(&self, model: &HubModel) -> Result<PathBuf, HubError> {
        self.fetch_with_progress(model, &|| {})
    }

    /// Calls `note_progress` before each request to the hub, and for each piece of a file.
    pub(crate) fn fetch_with_progress(
        &self,
        model: &HubModel,
        note_progress: &dyn Fn(),
    ) -> Result<PathBuf, HubError> {
        if self.offline {
            return self.cached(model);
        }
        download::fetch(self, model, note_progress)
    }

    /// Like [`fetch`](Self::fetch), but never uses the network.
    pub fn cached(&self, model: &HubModel) -> Result<PathBuf, HubError> {
        cache::find(&self.cache, model)
            .map(|snapshot| snapshot.path)
            .ok_or_else(|| HubError::NotCached {
                model: model.name().to_owned(),
                revision: model.revision().to_owned(),
                directory: self.cache.clone(),
            })
    }
}

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

impl Default for HubSettings {
    /// The cache is `huggingface/hub` in the working directory. A service should use
    /// [`HubSettings::from_variables`].
    fn default() -> Self {
        Self {
            cache: PathBuf::from("huggingface/hub"),
            endpoint: DEFAULT_ENDPOINT.to_owned(),
            token: None,
            token_file: None,
            proxies: Proxies::default(),
            offline: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl fmt::Debug for HubSettings {
    /// The token is a secret, and a proxy's address may hold one.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HubSettings")
            .field("cache", &self.cache)
            .field("endpoint", &client::without_credentials(&self.endpoint))
            .field("offline", &self.offline)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// A model on the hub, at a revision. Its parts are checked, so that neither
/// can lead out of the cache directory or to another path of the endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModel {
    name: String,
    revision: String,
}

impl HubModel {
    /// The model's main revision; `name` is `ORG/NAME` or `NAME`.
    pub fn named(name: &str) -> Result<Self, HubError> {
        Self::at_revision(name, "main")
    }

    pub fn at_revision(name: &str, revision: &str) -> Result<Self, HubError> {
        let parts: Vec<&str> = name.split('/').collect();
        if parts.len() > 2 || !parts.iter().all(|part| is_plain(part)) || name.contains("--") {
            return Err(HubError::BadName {
                name: shorten(name),
            });
        }
        if !revision.split('/').all(is_plain) {
            return Err(HubError::BadRevision {
                revision: shorten(revision),
            });
        }

        Ok(Self {
            name: name.to_owned(),
            revision: revision.to_owned(),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn revision(&self) -> &str {
        &self.revision
    }

    /// Whether the revision is a commit, which never changes.
    fn is_commit(&self) -> bool {
        self.revision.len() == 40 && self.revision.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// The hub's rule for names: only letters, digits, `-`, `_` and `.`, with no dot at the start and
/// no two dots in a row.
fn is_plain(part: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=96).contains(&part.len())
        && part.chars().all(allowed)
        && !part.starts_with('.')
        && !part.contains("..")
}

fn shorten(text: &str) -> String {
    text.chars().take(128).collect()
}

#[derive(Debug, thiserror::Error)]
pub enum HubError {
    #[error(
        "{name:?} is neither a directory here nor a name on the hub; mount the directory, or write ORG/NAME"
    )]
    BadName { name: String },
    #[error("{revision:?} is no revision; write a branch, a tag or a commit")]
    BadRevision { revision: String },
    #[error(
        "{model} is not in {}; download it there (`hf download {model} --revision {revision}`), allow downloading, or configure the model's directory",
        .directory.display()
    )]
    NotCached {
        model: String,
        revision: String,
        directory: PathBuf,
    },
    #[error("endpoint {endpoint:?}: {reason}; write https://host[:port][/path]")]
    Endpoint { endpoint: String, reason: String },
    #[error("{url}: not found; check the model's name, models[].revision and the endpoint")]
    NotFound { url: String },
    #[error("{url}: the hub answered {status}{reason}")]
    Refused {
        url: String,
        status: u16,
        reason: &'static str,
    },
    #[error("{}: the access token cannot be read; check the file's permissions", .path.display())]
    Token {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{url}: the transfer failed; check the network, the proxy and the endpoint")]
    Transfer {
        url: String,
        #[source]
        source: Box<ureq::Error>,
    },
    #[error("{url}: larger than {limit} bytes; is it the right model?")]
    TooLarge { url: String, limit: u64 },
    #[error("{url}: the file arrived damaged ({reason}); try again")]
    Damaged { url: String, reason: &'static str },
    #[error("{}: cannot be written; check the cache directory's permissions and space", .path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

#[cfg(test)]
mod tests {
    use super::HubModel;

    #[test]
    fn hub_model_names_and_revisions_reject_path_traversal() {
        for name in ["gpt2", "Qwen/Qwen3-32B", "a_b/c.d-1"] {
            assert!(HubModel::named(name).is_ok(), "{name}");
        }

        for name in [
            "",
            "/",
            "a/",
            "../b",
            "a/..",
            "a/b/c",
            "/etc/passwd",
            ".hidden",
            "a b",
            "a\\b",
            "é",
            "a--b",
            "a?b",
        ] {
            assert!(HubModel::named(name).is_err(), "{name}");
        }

        assert!(HubModel::at_revision("a/b", "refs/pr/1").is_ok());
        assert!(HubModel::at_revision("a/b", "../../main").is_err());
    }
}
