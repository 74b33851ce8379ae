//! What is wrong in manifests, and where.

use std::fmt;
use std::path::PathBuf;

/// The most errors that are listed. The rest are only counted.
const LISTED_MAX: usize = 100;
/// The most bytes of a manifest's text that an error quotes.
const QUOTED_BYTES: usize = 60;

/// One thing that is wrong in a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ManifestError {
    pub origin: ManifestOrigin,
    /// The field, as a JSON path from the manifest's root (empty for the whole manifest).
    pub path: String,
    /// What is wrong, and what is accepted.
    pub reason: String,
}

/// Where a manifest comes from.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ManifestOrigin {
    /// A file, or a folder that should hold files.
    File {
        /// Its path as it was given, or the folder's and the file's name.
        path: PathBuf,
        /// Which of the file's documents, from 1; 0 means the file.
        document: usize,
    },
    /// An object of a Kubernetes API server.
    Object {
        kind: &'static str,
        namespace: String,
        name: String,
    },
    /// The settings of this process.
    Settings,
}

impl fmt::Display for ManifestOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, document: 0 } => write!(f, "{}", path.display()),
            Self::File { path, document } => {
                write!(f, "{}, document {document}", path.display())
            }
            Self::Object {
                kind,
                namespace,
                name,
            } => write!(f, "{kind} {namespace}/{name}"),
            Self::Settings => f.write_str("settings"),
        }
    }
}

impl ManifestError {
    pub(crate) fn of_settings(path: &str, reason: impl Into<String>) -> Self {
        Self {
            origin: ManifestOrigin::Settings,
            path: path.to_owned(),
            reason: reason.into(),
        }
    }
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            write!(f, "{}: {}", self.origin, self.reason)
        } else {
            write!(f, "{}: {}: {}", self.origin, self.path, self.reason)
        }
    }
}

/// Everything that is wrong in a set of manifests; never empty.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ManifestErrors {
    listed: Vec<ManifestError>,
    unlisted: usize,
}

impl ManifestErrors {
    /// `None` if there are none.
    pub(crate) fn of(mut errors: Vec<ManifestError>) -> Option<Self> {
        if errors.is_empty() {
            return None;
        }
        let unlisted = errors.len().saturating_sub(LISTED_MAX);
        errors.truncate(LISTED_MAX);
        Some(Self {
            listed: errors,
            unlisted,
        })
    }

    /// The error for valid manifests that contain no pool.
    pub(crate) fn no_pool() -> Self {
        let reason = "no InferencePool in the manifests";
        Self::one(ManifestError::of_settings("pool", reason))
    }

    pub(crate) fn one(error: ManifestError) -> Self {
        Self {
            listed: vec![error],
            unlisted: 0,
        }
    }

    /// Like [`of`](Self::of), but an empty list becomes [`no_pool`](Self::no_pool).
    pub(crate) fn some(errors: Vec<ManifestError>) -> Self {
        Self::of(errors).unwrap_or_else(Self::no_pool)
    }

    /// The first hundred errors, in the order of the manifests.
    #[must_use]
    pub fn listed(&self) -> &[ManifestError] {
        &self.listed
    }

    /// The total, including errors that are not listed.
    #[must_use]
    pub fn count(&self) -> usize {
        self.listed.len().saturating_add(self.unlisted)
    }
}

impl fmt::Display for ManifestErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, error) in self.listed.iter().enumerate() {
            if position > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{error}")?;
        }
        if self.unlisted > 0 {
            write!(f, "\nand {} more", self.unlisted)?;
        }
        Ok(())
    }
}

/// Quotes text from a manifest, truncated if it is long.
pub(super) fn quoted(text: &str) -> String {
    if text.len() <= QUOTED_BYTES {
        return format!("{text:?}");
    }

    let mut end = QUOTED_BYTES;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    format!("{:?}...", &text[..end])
}
