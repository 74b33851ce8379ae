//! The programs under test.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use http::Request;
use loadtest_testbed::{Server, eventually};

use crate::gateway::{Body, Client};

#[derive(Debug, Clone)]
pub struct Programs {
    pub kvatlas: PathBuf,
    named_envoy: Option<PathBuf>,
}

impl Programs {
    /// `kvatlas` defaults to the one beside this program.
    pub fn find(kvatlas: Option<&Path>, envoy: Option<&Path>) -> Result<Self> {
        Ok(Self {
            kvatlas: crate::binary(kvatlas)?,
            named_envoy: envoy.map(Path::to_owned),
        })
    }

    /// Unless it is named, Envoy is searched for below the build folder, below the project's
    /// `target`, and on the path.
    pub fn envoy(&self) -> Result<PathBuf> {
        let Some(named) = &self.named_envoy else {
            return find_envoy();
        };
        let path = named.canonicalize();
        path.with_context(|| format!("no Envoy at {}", named.display()))
    }
}

fn find_envoy() -> Result<PathBuf> {
    let program = std::env::current_exe()?;
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target");
    let folders = program.ancestors().chain([built.as_path()]);
    let search = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&search).map(|folder| folder.join("envoy"));
    let mut candidates = folders.filter_map(installed_below).chain(on_path);
    candidates
        .find(|path| path.is_file())
        .context("no Envoy: run ./test.sh --prepare, or name one in KVATLAS_ENVOY or with --envoy")
}

/// The binary that `./test.sh --prepare` installs. Its launcher in `bin` would be another process.
fn installed_below(folder: &Path) -> Option<PathBuf> {
    let versions = std::fs::read_dir(folder.join("peers/lib")).ok()?;
    let binary = "site-packages/envoy/_bin/envoy";
    let mut paths = versions
        .flatten()
        .map(|version| version.path().join(binary));
    paths.find(|path| path.is_file())
}

/// Waits until a process answers this request with 200.
pub(crate) async fn wait_for_ok(
    server: &mut Server,
    address: SocketAddr,
    request: impl Fn() -> Request<Body>,
) -> Result<()> {
    let what = format!("an answer of {}", server.name());
    eventually(&what, async || {
        server.ensure_running()?;
        let answer = Client::once(address, request()).await;
        Ok(answer.ok().filter(|answer| answer.status == 200).map(drop))
    })
    .await
}
