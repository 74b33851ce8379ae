//! Keeps data from the machine's other users. The index and the saved prompts hold unkeyed hashes of
//! prompts, against which a reader could test guesses.
//!
//! The process's umask is left alone, because containers share the hub's cache.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

/// Creates the directory and its parents, unless they exist. The parents get the usual permissions.
pub fn create_directory(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// As [`File::create`].
pub fn create(path: &Path) -> io::Result<File> {
    options().write(true).create(true).truncate(true).open(path)
}

/// As [`File::options`].
#[must_use]
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Takes other users' access to an existing file or directory away, if this process may.
///
/// On a volume with a pod's `fsGroup`, directories are setgid. Their group keeps its access, because
/// the next pod may run as another user. A sticky directory, such as `/tmp`, is meant for everybody.
pub fn restrict(path: &Path) {
    let Ok(found) = fs::metadata(path) else {
        return;
    };

    let directory = match path.parent() {
        Some(parent) if !found.is_dir() => parent,
        _ => path,
    };
    let is_for_group = fs::metadata(directory).is_ok_and(|found| found.mode() & SETGID != 0);
    let removed = if is_for_group { 0o007 } else { 0o077 };

    let mode = found.mode();
    if mode & removed == 0 || mode & STICKY != 0 {
        return;
    }
    if let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & !removed)) {
        tracing::debug!(path = %path.display(), %error, "the permissions stay as they are");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_files_leave_access_to_the_group_of_a_volume_and_to_a_shared_directory() {
        let mode_of = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;

        for (before, after) in [
            ((0o755, 0o644), (0o700, 0o600)),
            ((0o2775, 0o664), (0o2770, 0o660)),
            ((0o1777, 0o644), (0o1777, 0o600)),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("data");
            fs::write(&file, "").unwrap();
            fs::set_permissions(&directory, Permissions::from_mode(before.0)).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(before.1)).unwrap();

            restrict(directory.path());
            restrict(&file);

            assert_eq!((mode_of(directory.path()), mode_of(&file)), after);
        }
    }
}
