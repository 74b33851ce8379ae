//! One process of a deployment: configured, started, asked, signalled and started again.

use std::fmt::Display;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use simulator::process::{Process, Program};
use tokio::net::TcpStream;

use crate::cgroup::Cgroup;
use crate::folder::Folder;
use crate::http;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::role::Port;
use crate::wait::{Backoff, eventually, retry};

/// A process with fixed ports and files, running or not. It is killed when dropped.
///
/// Changes of its configuration take effect at the next start.
#[derive(Debug)]
pub struct Server {
    /// The command line, without the flags for the ports and the settings.
    pub program: Program,
    /// The configuration file of a `kvatlas` process. Without settings it gets no `--config`.
    pub settings: Value,
    /// Confines the process to so many cores, with `taskset`.
    pub cores: Option<usize>,
    /// The process starts in this group. A change of the group's limits takes effect at once.
    pub cgroup: Option<Cgroup>,
    kind: ProgramKind,
    addresses: Vec<(Port, SocketAddr)>,
    process: Option<Process>,
    limit: Duration,
    folder: Arc<Folder>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum ProgramKind {
    Kvatlas,
    Other,
}

/// Starts the servers side by side, as the nodes of a store need it, and waits until all are ready.
pub async fn start_all(servers: &mut [Server]) -> Result<()> {
    for server in &mut *servers {
        server.spawn()?;
    }
    for server in servers {
        server.ready().await?;
    }
    Ok(())
}

/// The configuration.
impl Server {
    pub(crate) fn new(
        kind: ProgramKind,
        program: Program,
        folder: Arc<Folder>,
        limit: Duration,
    ) -> Self {
        Self {
            program,
            settings: json!({}),
            cores: None,
            cgroup: None,
            kind,
            addresses: Vec::new(),
            process: None,
            limit,
            folder,
        }
    }

    /// Adds settings. Sections are merged key by key, and any other value is replaced.
    pub fn set(&mut self, settings: Value) -> &mut Self {
        merge(&mut self.settings, settings);
        self
    }

    pub fn args(&mut self, args: impl IntoIterator<Item = impl Display>) -> &mut Self {
        let args = args.into_iter().map(|arg| arg.to_string());
        self.program.args.extend(args);
        self
    }

    /// Adds the flag once for each value, as in `flags("--endpoint", engines)`.
    pub fn flags(
        &mut self,
        flag: &str,
        values: impl IntoIterator<Item = impl Display>,
    ) -> &mut Self {
        self.args(values.into_iter().map(|value| format!("{flag}={value}")))
    }

    /// Sets an environment variable.
    pub fn variable(&mut self, name: &str, value: impl Display) -> &mut Self {
        self.program
            .variables
            .push((name.to_owned(), value.to_string()));
        self
    }

    pub fn set_address(&mut self, port: Port, address: SocketAddr) -> &mut Self {
        self.unset_address(port);
        self.addresses.push((port, address));
        self
    }

    /// Leaves this port to the settings.
    pub fn unset_address(&mut self, port: Port) -> &mut Self {
        self.addresses.retain(|(known, _)| *known != port);
        self
    }

    pub fn name(&self) -> &str {
        &self.program.name
    }

    /// # Panics
    /// If the server's role has no such port.
    pub fn address(&self, port: Port) -> SocketAddr {
        match self.addresses.iter().find(|(known, _)| *known == port) {
            Some((_, address)) => *address,
            None => panic!(
                "{} has no port {port:?}, only {:?}",
                self.name(),
                self.addresses
            ),
        }
    }

    /// The port's address with its scheme. `access.certificate` in the settings means TLS.
    pub fn url(&self, port: Port) -> String {
        let has_tls = !self.settings["access"]["certificate"].is_null();
        let scheme = match port {
            Port::Events => "tcp",
            Port::Http | Port::Grpc if has_tls => "https",
            _ => "http",
        };
        format!("{scheme}://{}", self.address(port))
    }

    /// The folder for the server's data, which need not exist.
    pub fn data(&self) -> PathBuf {
        self.folder.path.join(self.name())
    }

    pub fn settings_file(&self) -> PathBuf {
        self.folder.path.join(format!("{}.yaml", self.name()))
    }

    /// Writes the configuration file, which a running process then reloads.
    pub fn write_settings(&self) -> Result<()> {
        let file = self.settings_file();

        // JSON is YAML too.
        fs::write(&file, format!("{:#}", self.settings))
            .with_context(|| format!("write {}", file.display()))
    }

    /// Writes the configuration file, and returns the whole command line.
    fn prepare_program(&self) -> Result<Program> {
        let mut program = self.program.clone();
        if matches!(self.kind, ProgramKind::Kvatlas) {
            self.add_ports_and_settings(&mut program)?;
        }

        if let Some(cores) = self.cores {
            let cores = format!("0-{}", cores.saturating_sub(1));
            run_under(&mut program, "taskset", &["-c", &cores]);
        }

        // A process sizes its threads and budgets at its start, so it must be in the group by then.
        for file in self.cgroup.iter().flat_map(Cgroup::member_files) {
            let join = r#"echo $$ > "$0" && exec "$@""#;
            run_under(&mut program, "sh", &["-c", join, &file.to_string_lossy()]);
        }
        Ok(program)
    }

    fn add_ports_and_settings(&self, program: &mut Program) -> Result<()> {
        let ports = self.addresses.iter();
        program
            .args
            .extend(ports.map(|(port, address)| port.flag(*address)));

        if self.settings != json!({}) {
            self.write_settings()?;
            let file = self.settings_file();
            program.args.push(format!("--config={}", file.display()));
        }
        Ok(())
    }
}

/// The process.
impl Server {
    /// Starts the process unless it runs, and waits until it is ready.
    pub async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.ready().await
    }

    /// Starts the process unless it runs, without waiting.
    pub fn spawn(&mut self) -> Result<()> {
        if !self.is_running() {
            self.process = Some(self.prepare_program()?.start()?);
        }
        Ok(())
    }

    /// Waits until `kvatlas` answers `/readyz` with 200, or until another program listens.
    pub async fn ready(&mut self) -> Result<()> {
        let backoff = Backoff::new(self.limit);
        loop {
            self.ensure_running()?;
            let Err(error) = self.probe().await else {
                return Ok(());
            };

            let Some(pause) = backoff.next_pause() else {
                let (name, limit) = (self.name(), self.limit);
                bail!(
                    "{name} is not ready after {limit:?}: {error:#}{}",
                    self.log_end()
                );
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Checks once whether the server is ready.
    pub async fn probe(&self) -> Result<()> {
        match self.kind {
            ProgramKind::Kvatlas => drop(self.get("/readyz").await?),
            ProgramKind::Other => drop(TcpStream::connect(self.address(Port::Listen)).await?),
        }
        Ok(())
    }

    /// True from the start until the exit has been noticed, also while the process is frozen.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Fails with the end of the log if the process has exited.
    pub fn ensure_running(&mut self) -> Result<()> {
        if let Some(status) = self.take_exit() {
            bail!("{} ended with {status}{}", self.name(), self.log_end());
        }
        self.id().map(drop)
    }

    /// The process ID.
    pub fn id(&self) -> Result<u32> {
        let id = self.process.as_ref().map(Process::id);
        id.with_context(|| format!("{} does not run", self.name()))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let id = Pid::from_raw(self.id()?.try_into()?).context("a process ID of 0")?;
        kill_process(id, signal).with_context(|| format!("send {signal:?} to {}", self.name()))
    }

    /// Sends SIGSTOP, and waits until every thread has stopped. Needs Linux.
    pub async fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;

        let id = self.id()?;
        let what = format!("a stopped {}", self.name());
        eventually(&what, async || Ok(is_stopped(id)?.then_some(()))).await
    }

    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGKILL if the process runs, and waits for the exit.
    pub async fn kill(&mut self) -> Result<()> {
        match self.process.take() {
            Some(mut process) => process.kill().await,
            None => Ok(()),
        }
    }

    /// Sends SIGTERM. Fails unless the process exits in time and with status 0.
    pub async fn terminate(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;

        let status = self.wait_for_exit(self.limit).await?;
        ensure!(
            status.success(),
            "{} ended with {status} on SIGTERM{}",
            self.name(),
            self.log_end()
        );
        Ok(())
    }

    pub async fn wait_for_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        retry(limit, async || {
            let status = self.take_exit();
            status.with_context(|| format!("{} has not ended", self.name()))
        })
        .await
    }

    /// The exit status if the process has exited. The server can then be started again.
    pub fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.ended()?;
        self.process = None;
        Some(status)
    }
}

/// The process's answers and its log.
impl Server {
    /// The body at this path of the HTTP port. Fails unless the status is 200.
    pub async fn get(&self, path: &str) -> Result<String> {
        http::get(&(self.url(Port::Http) + path)).await
    }

    pub async fn get_json(&self, path: &str) -> Result<Value> {
        let body = self.get(path).await?;
        body.parse()
            .with_context(|| format!("{path} of {} is not JSON: {body}", self.name()))
    }

    pub async fn metrics(&self) -> Result<Metrics> {
        Ok(Metrics::parse(&self.get("/metrics").await?))
    }

    /// The output of all its starts.
    pub fn log(&self) -> Log {
        Log::new(self.program.log.clone().unwrap_or_default())
    }

    /// The last lines of the log, as a suffix for an error message.
    pub fn log_end(&self) -> String {
        self.program.log_end()
    }
}

impl Drop for Server {
    /// Waits for the exit, so that the ports are free and nothing writes to the folder any more.
    fn drop(&mut self) {
        if self.signal(Signal::KILL).is_err() {
            return;
        }

        let backoff = Backoff::new(self.limit);
        while self.take_exit().is_none()
            && let Some(pause) = backoff.next_pause()
        {
            std::thread::sleep(pause);
        }
    }
}

/// Lets `wrapper` execute the program.
fn run_under(program: &mut Program, wrapper: &str, args: &[&str]) {
    let binary = std::mem::replace(&mut program.binary, wrapper.into());
    let args = args.iter().map(|&arg| arg.to_owned());
    program
        .args
        .splice(0..0, args.chain([binary.display().to_string()]));
}

fn merge(settings: &mut Value, more: Value) {
    match (settings, more) {
        (Value::Object(section), Value::Object(more)) => {
            for (key, value) in more {
                merge(section.entry(key).or_insert(Value::Null), value);
            }
        }
        (setting, value) => *setting = value,
    }
}

/// Whether every thread of a process has been stopped by a signal.
fn is_stopped(process: u32) -> Result<bool> {
    let tasks = fs::read_dir(format!("/proc/{process}/task"))
        .with_context(|| format!("process {process} has ended"))?;

    for task in tasks {
        // A thread may end meanwhile.
        let Ok(stat) = fs::read_to_string(task?.path().join("stat")) else {
            continue;
        };
        let state = stat.rsplit_once(')').context("no name")?.1.trim_start();
        if !state.starts_with('T') {
            return Ok(false);
        }
    }
    Ok(true)
}
