//! Where a single process saves what would otherwise end with it: conversations, drains and adapters.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Files that have not been written for this long are deleted.
const UNUSED_AGE: Duration = Duration::from_secs(3600);

/// The file of the process that listens at `port`; `None`, and a warning, if there is no safe
/// folder for it.
pub(super) fn prompts_file(port: u16) -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let folder = std::env::temp_dir().join(format!("kvatlas-{user}"));

    if let Err(error) = prepare(&folder, user) {
        tracing::warn!(
            folder = %folder.display(),
            %error,
            "conversations, drains and adapters are not saved, so a restart may forget them: set TMPDIR"
        );
        return None;
    }
    Some(folder.join(format!("prompts-{port}")))
}

/// Creates the folder and checks that it is private, since any user can create names in `/tmp`.
/// Deletes old files.
fn prepare(folder: &Path, user: u32) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)?;

    // The group may have access, because Kubernetes gives it to the pod's group on a volume.
    let metadata = fs::symlink_metadata(folder)?;
    if !metadata.is_dir() || metadata.uid() != user || metadata.mode() & 0o007 != 0 {
        return Err(io::Error::other("other users have access to the directory"));
    }

    for file in fs::read_dir(folder)?.flatten() {
        if let Ok(modified_at) = file.metadata().and_then(|metadata| metadata.modified())
            && modified_at.elapsed().is_ok_and(|age| age > UNUSED_AGE)
        {
            // Another process may have been faster.
            let _ = fs::remove_file(file.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn prompts_folder_must_be_private_and_old_files_are_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let (folder, link) = (temp.path().join("folder"), temp.path().join("link"));
        let user = rustix::process::geteuid().as_raw();
        prepare(&folder, user).unwrap();
        let [old, new] = ["old", "new"].map(|name| folder.join(name));
        let long_ago = SystemTime::now() - 2 * UNUSED_AGE;
        let file = fs::File::create(&old).unwrap();
        file.set_modified(long_ago).unwrap();
        fs::write(&new, "").unwrap();
        prepare(&folder, user).unwrap();
        assert_eq!((old.exists(), new.exists()), (false, true));

        assert!(prepare(&folder, user + 1).is_err());
        symlink(&folder, &link).unwrap();
        assert!(prepare(&link, user).is_err());
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(prepare(&folder, user).is_err());
    }
}
