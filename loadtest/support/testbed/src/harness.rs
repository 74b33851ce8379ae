//! What a test program needs before it starts processes.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tokio::signal::unix::{SignalKind, signal};

/// For tests: the `kvatlas` that `KVATLAS_BINARY` names; or one that is built now, beside the
/// given program of the same build.
pub fn kvatlas_for_tests(beside: &str) -> PathBuf {
    if let Some(named) = std::env::var_os("KVATLAS_BINARY") {
        return named.into();
    }
    let built = std::process::Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--package", "kvatlas"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status();
    assert!(
        built.is_ok_and(|status| status.success()),
        "kvatlas does not compile"
    );
    Path::new(beside).with_file_name("kvatlas")
}

/// Fails on SIGINT or SIGTERM, and drops `work`. Child processes are killed on drop, so the
/// signals' default action would leak them.
pub async fn until_interrupted<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}
