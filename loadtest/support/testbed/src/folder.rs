//! The folder of a deployment's settings, logs and data.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};

/// Deleted when dropped, unless it is kept.
#[derive(Debug)]
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    is_kept: AtomicBool,
}

impl Folder {
    pub(crate) fn temporary() -> Result<Self> {
        let folder = tempfile::tempdir().context("make a temporary folder")?;
        Ok(Self {
            path: folder.keep(),
            is_kept: AtomicBool::new(false),
        })
    }

    pub(crate) fn kept(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            is_kept: AtomicBool::new(true),
        }
    }

    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            fs::remove_dir_all(&self.path).ok();
        }
    }
}
