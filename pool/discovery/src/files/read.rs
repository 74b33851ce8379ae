//! Reads manifest files and folders, with limits on their number and size.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use crate::manifest::{ManifestError, ManifestOrigin};

const FILE_BYTES_MAX: usize = 4 << 20;
const TOTAL_BYTES_MAX: usize = 32 << 20;
const FILES_MAX: usize = 1_000;
/// Further entries of a folder are ignored.
const FOLDER_ENTRIES_MAX: usize = 10_000;

/// The files' contents sorted by path, or the reasons why they could not be read.
pub(super) type FilesRead = Result<Vec<FileContent>, Vec<ManifestError>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileContent {
    pub(super) path: PathBuf,
    pub(super) bytes: Arc<[u8]>,
    pub(super) stamp: FileVersionStamp,
}

impl FileContent {
    /// An error in this file. `document` counts from 1, and 0 means the whole file.
    pub(super) fn error(&self, document: usize, reason: String) -> ManifestError {
        error(&self.path, document, reason)
    }
}

/// The identity and modification time of a file. Changes with every write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersionStamp {
    /// The inode number.
    pub(super) file: u64,
    /// `None` where the file system does not know.
    pub(super) modified: Option<SystemTime>,
}

/// Compares paths and bytes, and ignores stamps.
pub(super) fn same_contents(one: &FilesRead, other: &FilesRead) -> bool {
    match (one, other) {
        (Ok(one), Ok(other)) => {
            let same =
                |(a, b): (&FileContent, &FileContent)| a.path == b.path && a.bytes == b.bytes;
            one.len() == other.len() && one.iter().zip(other).all(same)
        }
        (Err(one), Err(other)) => one == other,
        _ => false,
    }
}

/// Reads files, and the manifests in folders. Does not descend into subfolders.
pub(super) fn read_all(paths: &[PathBuf]) -> FilesRead {
    let mut errors = Vec::new();
    let mut files = Vec::new();
    for path in paths {
        match manifests_at(path) {
            Ok(found) => files.extend(found),
            Err(reason) => errors.push(error(path, 0, reason)),
        }
    }
    files.sort();
    files.dedup();

    if files.len() > FILES_MAX {
        let reason = format!(
            "{} files in all; accepted: at most {FILES_MAX}",
            files.len()
        );
        return Err(vec![error(&files[FILES_MAX], 0, reason)]);
    }

    let mut contents = Vec::new();
    let mut total_bytes = 0_usize;
    for path in files {
        let (bytes, stamp) = match read_file(&path) {
            Ok(read) => read,
            Err(reason) => {
                errors.push(error(&path, 0, reason));
                continue;
            }
        };
        total_bytes = total_bytes.saturating_add(bytes.len());
        if total_bytes > TOTAL_BYTES_MAX {
            let reason = format!("more than {TOTAL_BYTES_MAX} bytes in all files");
            errors.push(error(&path, 0, reason));
            break;
        }
        let bytes = bytes.into();
        contents.push(FileContent { path, bytes, stamp });
    }

    if errors.is_empty() {
        Ok(contents)
    } else {
        Err(errors)
    }
}

fn manifests_at(path: &Path) -> Result<Vec<PathBuf>, String> {
    let metadata = fs::metadata(path).map_err(|error| format!("cannot be read: {error}"))?;
    if !metadata.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let entries = fs::read_dir(path).map_err(|error| format!("cannot be listed: {error}"))?;
    let mut found = Vec::new();
    for entry in entries.take(FOLDER_ENTRIES_MAX) {
        let entry = entry.map_err(|error| format!("cannot be listed: {error}"))?;
        let path = entry.path();
        // Mounted ConfigMaps keep their generations in hidden folders.
        if !is_hidden(&path) && is_manifest(&path) && !path.is_dir() {
            found.push(path);
        }
    }

    if found.is_empty() {
        return Err("no *.yaml, *.yml or *.json file in this directory".to_owned());
    }
    Ok(found)
}

fn is_hidden(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.as_encoded_bytes().first() == Some(&b'.')
}

fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(extension, Some("yaml" | "yml" | "json"))
}

fn read_file(path: &Path) -> Result<(Vec<u8>, FileVersionStamp), String> {
    let metadata = fs::metadata(path).map_err(|error| format!("cannot be read: {error}"))?;
    if !metadata.is_file() {
        // A pipe would block for ever.
        return Err("not a regular file".to_owned());
    }
    let file = File::open(path).map_err(|error| format!("cannot be opened: {error}"))?;

    // Take the stamp before reading, so that a concurrent write changes the next stamp.
    let metadata = file
        .metadata()
        .map_err(|error| format!("cannot be read: {error}"))?;
    let stamp = stamp_of(&metadata);

    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("cannot be read: {error}"))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!("longer than {FILE_BYTES_MAX} bytes; split it"));
    }
    Ok((bytes, stamp))
}

fn stamp_of(metadata: &fs::Metadata) -> FileVersionStamp {
    FileVersionStamp {
        file: metadata.ino(),
        modified: metadata.modified().ok(),
    }
}

fn error(path: &Path, document: usize, reason: String) -> ManifestError {
    ManifestError {
        origin: ManifestOrigin::File {
            path: path.to_owned(),
            document,
        },
        path: String::new(),
        reason,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn file_stamp_changes_when_the_same_text_is_rewritten() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("e.yaml");
        let paths = [folder.path().to_owned()];
        fs::write(&path, "a: 1\n").expect("writable");
        let first = read_all(&paths);
        assert_eq!(first, read_all(&paths));

        // Clocks of file systems tick too slowly for a test.
        let file = File::options().write(true).open(&path).expect("there");
        let later = SystemTime::now() + Duration::from_secs(1);
        file.set_modified(later).expect("writable");
        let again = read_all(&paths);
        assert!(same_contents(&first, &again) && first != again);

        let beside = folder.path().join("new");
        fs::write(&beside, "a: 1\n").expect("writable");
        let new = File::options().write(true).open(&beside).expect("there");
        new.set_modified(later).expect("writable");
        fs::rename(&beside, &path).expect("same folder");
        let replaced = read_all(&paths);
        assert!(same_contents(&again, &replaced) && again != replaced);
    }
}
