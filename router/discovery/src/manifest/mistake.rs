//! What is wrong in manifests, and where.

use std::fmt;
use std::path::PathBuf;

/// The most mistakes that are listed. The rest are only counted.
const LISTED_MAX: usize = 100;
/// The most bytes of a manifest's text that a mistake quotes.
const QUOTED_BYTES: usize = 60;

/// One thing that is wrong in a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ManifestMistake {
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

impl ManifestMistake {
    pub(crate) fn of_settings(path: &str, reason: impl Into<String>) -> Self {
        Self {
            origin: ManifestOrigin::Settings,
            path: path.to_owned(),
            reason: reason.into(),
        }
    }
}

impl fmt::Display for ManifestMistake {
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
pub struct ManifestMistakes {
    listed: Vec<ManifestMistake>,
    unlisted: usize,
}

impl ManifestMistakes {
    /// `None` if there are none.
    pub(crate) fn of(mut mistakes: Vec<ManifestMistake>) -> Option<Self> {
        if mistakes.is_empty() {
            return None;
        }
        let unlisted = mistakes.len().saturating_sub(LISTED_MAX);
        mistakes.truncate(LISTED_MAX);
        Some(Self {
            listed: mistakes,
            unlisted,
        })
    }

    /// The mistake for valid manifests that contain no pool.
    pub(crate) fn no_pool() -> Self {
        let reason = "no InferencePool in the manifests";
        Self::one(ManifestMistake::of_settings("pool", reason))
    }

    pub(crate) fn one(mistake: ManifestMistake) -> Self {
        Self {
            listed: vec![mistake],
            unlisted: 0,
        }
    }

    /// Like [`of`](Self::of), but an empty list becomes [`no_pool`](Self::no_pool).
    pub(crate) fn some(mistakes: Vec<ManifestMistake>) -> Self {
        Self::of(mistakes).unwrap_or_else(Self::no_pool)
    }

    /// The first hundred mistakes, in the order of the manifests.
    #[must_use]
    pub fn listed(&self) -> &[ManifestMistake] {
        &self.listed
    }

    /// The total, including mistakes that are not listed.
    #[must_use]
    pub fn count(&self) -> usize {
        self.listed.len().saturating_add(self.unlisted)
    }
}

impl fmt::Display for ManifestMistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, mistake) in self.listed.iter().enumerate() {
            if position > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{mistake}")?;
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
