//! The hub's cache:
//! `models--ORG--NAME/{refs/REVISION, snapshots/COMMIT/, .no_exist/COMMIT/, blobs/}`.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use super::{HubError, HubModel};
use crate::model::{CONFIG_FILE, has_vocabulary};

/// The longest commit id that is accepted.
const COMMIT_BYTES: u64 = 128;

/// The cached files of a model at one commit.
#[derive(Debug, Clone)]
pub(super) struct Snapshot {
    pub(super) path: PathBuf,
    model: PathBuf,
    pub(super) commit: String,
}

/// The snapshot that the revision was last resolved to, if it has a vocabulary.
pub(super) fn find(cache: &Path, model: &HubModel) -> Option<Snapshot> {
    // A revision that is a commit has no file of its own among the refs.
    let commit = read_ref(&directory(cache, model), model.revision())
        .unwrap_or_else(|| model.revision().to_owned());
    let snapshot = Snapshot::at(cache, model, &commit)?;
    has_vocabulary(&snapshot.path).then_some(snapshot)
}

fn directory(cache: &Path, model: &HubModel) -> PathBuf {
    cache.join(format!("models--{}", model.name().replace('/', "--")))
}

/// The cached commit of a branch or tag.
fn read_ref(directory: &Path, revision: &str) -> Option<String> {
    let mut commit = String::new();
    let file = File::open(directory.join("refs").join(revision)).ok()?;
    file.take(COMMIT_BYTES + 2)
        .read_to_string(&mut commit)
        .ok()?;
    Some(commit.trim().to_owned())
}

impl Snapshot {
    /// The snapshot of a commit, which need not exist yet. `None` if `commit` is not a valid id.
    pub(super) fn at(cache: &Path, model: &HubModel, commit: &str) -> Option<Self> {
        let is_commit = (1..=COMMIT_BYTES).contains(&(commit.len() as u64))
            && commit.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_commit {
            return None;
        }

        let model = directory(cache, model);
        Some(Self {
            path: model.join("snapshots").join(commit),
            model,
            commit: commit.to_owned(),
        })
    }

    pub(super) fn has(&self, file: &str) -> bool {
        self.path.join(file).exists()
    }

    /// Whether the file is cached, or recorded as absent from the hub.
    pub(super) fn knows(&self, file: &str) -> bool {
        self.has(file) || self.absence_file(file).exists()
    }

    /// Whether the snapshot is usable when the hub is unreachable. Without the configuration file
    /// it may be another program's unfinished download.
    pub(super) fn is_usable(&self) -> bool {
        has_vocabulary(&self.path) && self.knows(CONFIG_FILE)
    }

    fn absence_file(&self, file: &str) -> PathBuf {
        self.model.join(".no_exist").join(&self.commit).join(file)
    }

    /// Adds a file as a blob named `identity` and a link to it. Other readers of the cache see the
    /// whole file or none.
    pub(super) fn add(&self, file: &str, identity: &str, content: &[u8]) -> Result<(), HubError> {
        let blob = self.model.join("blobs").join(identity);
        if !blob.exists() {
            write_atomically(&blob, content)?;
        }

        let target = Path::new("../../blobs").join(identity);
        let link = self.path.join(file);
        let create_link = || {
            fs::create_dir_all(&self.path)?;
            let temporary =
                temp_file_builder().make_in(&self.path, |path| symlink(&target, path))?;
            temporary
                .into_temp_path()
                .persist(&link)
                .map_err(io::Error::from)
        };
        create_link().map_err(|source| HubError::Write {
            path: link.clone(),
            source,
        })
    }

    /// Remembers that the hub has no such file.
    pub(super) fn add_absent(&self, file: &str) -> Result<(), HubError> {
        write_atomically(&self.absence_file(file), b"")
    }

    /// Points `revision` at this snapshot. Call it last, so that a reader never finds a revision
    /// with missing files.
    pub(super) fn finish(&self, revision: &str) -> Result<(), HubError> {
        if revision == self.commit || read_ref(&self.model, revision).as_ref() == Some(&self.commit)
        {
            return Ok(());
        }
        write_atomically(
            &self.model.join("refs").join(revision),
            self.commit.as_bytes(),
        )
    }
}

/// Temporary files have random names, because processes that share a cache may all be PID 1 in
/// their containers. The umask decides who may read them.
fn temp_file_builder() -> tempfile::Builder<'static, 'static> {
    let mut builder = tempfile::Builder::new();
    builder
        .suffix(".incomplete")
        .permissions(Permissions::from_mode(0o666));
    builder
}

fn write_atomically(path: &Path, content: &[u8]) -> Result<(), HubError> {
    let write = || {
        let folder = path.parent().unwrap_or(path);
        fs::create_dir_all(folder)?;

        let mut temporary = temp_file_builder().tempfile_in(folder)?;
        temporary.write_all(content)?;
        temporary.as_file().sync_all()?;
        temporary.persist(path).map_err(io::Error::from).map(drop)
    };
    write().map_err(|source| HubError::Write {
        path: path.to_owned(),
        source,
    })
}
