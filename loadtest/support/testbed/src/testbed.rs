//! What the processes of one deployment share.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use simulator::process::{Program, free_port, loopback};

use crate::folder::Folder;
use crate::role::{Port, Role};
use crate::server::{ProgramKind, Server};
use crate::wait::LIMIT;

/// Prepares the servers of a deployment. A change of a field holds for the servers prepared after it.
///
/// The server `NAME` has its settings in `NAME.yaml`, its log in `NAME.log` and its data in `NAME/`.
#[derive(Debug, Clone)]
pub struct Testbed {
    pub kvatlas: PathBuf,
    /// By default the one that `REDIS_SERVER` names, or the one on the path.
    pub redis_server: PathBuf,
    /// The settings that every `kvatlas` process begins with.
    pub settings: Value,
    /// Confines `kvatlas` processes to so many cores, with `taskset`.
    pub cores: Option<usize>,
    /// How long a process may take to become ready or to exit.
    pub limit: Duration,
    folder: Arc<Folder>,
}

impl Testbed {
    /// A test bed in a temporary folder.
    pub fn new(kvatlas: &Path) -> Result<Self> {
        Ok(Self::with_folder(kvatlas, Folder::temporary()?))
    }

    /// A test bed in an existing folder, which is never deleted.
    pub fn in_folder(kvatlas: &Path, folder: &Path) -> Self {
        Self::with_folder(kvatlas, Folder::kept(folder))
    }

    fn with_folder(kvatlas: &Path, folder: Folder) -> Self {
        let redis_server = std::env::var_os("REDIS_SERVER");

        Self {
            kvatlas: kvatlas.to_owned(),
            redis_server: redis_server.map_or_else(|| "redis-server".into(), PathBuf::from),
            settings: json!({}),
            cores: None,
            limit: LIMIT,
            folder: Arc::new(folder),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder.path
    }

    /// Keeps the folder with its logs after the drop, and returns it.
    pub fn keep_folder(&self) -> &Path {
        self.folder.keep();
        self.folder()
    }

    /// Prepares a `kvatlas` process on free ports, which it keeps when it restarts.
    pub async fn server(&self, name: &str, role: Role) -> Result<Server> {
        let mut server = self.command(name, &[role.subcommand()]);
        for &port in role.ports() {
            server.set_address(port, loopback(free_port().await?));
        }
        Ok(server)
    }

    /// Prepares a `kvatlas` process whose ports are left to its command line.
    pub fn command(&self, name: &str, args: &[&str]) -> Server {
        let args = args.iter().map(|&arg| arg.to_owned());
        let program = Program::new(&self.kvatlas, self.folder(), name, args);
        let mut server = Server::new(
            ProgramKind::Kvatlas,
            program,
            Arc::clone(&self.folder),
            self.limit,
        );
        server.cores = self.cores;
        server.set(self.settings.clone());

        // A gateway without `--data` saves its prompts there, and a later one on its port would read them.
        server.variable("TMPDIR", self.folder().display());
        server
    }

    /// Prepares another program, such as Envoy. It counts as ready when it listens at `address`.
    pub fn program(&self, name: &str, binary: &Path, address: SocketAddr) -> Server {
        let program = Program::new(binary, self.folder(), name, []);
        let mut server = Server::new(
            ProgramKind::Other,
            program,
            Arc::clone(&self.folder),
            self.limit,
        );
        server.set_address(Port::Listen, address);
        server
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, test_kill_process};

    use super::*;

    fn shell() -> Testbed {
        Testbed::new(Path::new("/bin/sh")).unwrap()
    }

    #[test]
    fn a_servers_settings_are_merged_into_the_common_ones() {
        let mut bed = shell();
        bed.settings = json!({"store": {"tls": {"ca": "a"}, "addresses": [1]}});

        let mut server = bed.command("one", &[]);
        server.set(json!({"store": {"tls": {"key": "k"}, "addresses": [2]}}));

        let expected = json!({"store": {"tls": {"ca": "a", "key": "k"}, "addresses": [2]}});
        assert_eq!(server.settings, expected);
    }

    #[tokio::test]
    async fn a_failed_start_is_reported_with_the_status_and_the_log() {
        let mut server = shell().command("one", &["-c", "echo no room; exit 3"]);
        server.set_address(Port::Http, loopback(free_port().await.unwrap()));

        let error = server.start().await.unwrap_err().to_string();
        assert!(error.contains("one ended with exit status: 3"), "{error}");
        assert!(error.ends_with("no room"), "{error}");
    }

    #[tokio::test]
    async fn the_last_server_leaves_neither_its_process_nor_the_folder_behind() {
        let bed = shell();
        let folder = bed.folder().to_owned();
        let mut server = bed.command("one", &["-c", "exec sleep 600"]);
        server.spawn().unwrap();
        let id = Pid::from_raw(server.id().unwrap().cast_signed()).unwrap();

        drop(bed);
        assert!(folder.exists());

        drop(server);
        assert!(test_kill_process(id).is_err());
        assert!(!folder.exists());
    }
}
