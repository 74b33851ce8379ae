//! The process around the roles: configuration, telemetry, signals, the exit code.

mod callers;
mod exposure;
pub(super) mod ports;
mod shortages;

use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use common_server::admin::{self, Readiness, ReadinessConditionHandle};
use common_server::drain::{RoleTasks, ServeError, cancel_on_signal};
use common_server::failed_calls::FailedCallCounters;
use common_server::finding::FindingReporter;
use common_server::metrics::Metrics;
use common_server::port::BoundPort;
use common_server::reload::reload_on_hangup;
use indexer_store::LoadProgress;
use pool_discovery::PoolView;
use rustix::process::{Resource, getrlimit, setrlimit};
use services_commands::{Cli, ParsedRoleFlags};
use services_config::{Config, ConfigArgs, ConfigFile, Role};
use services_overview::HistoryRecorder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::callers::Callers;
use self::ports::answer_http;

/// How often a role checks whether it is ready.
pub(super) const READINESS_TICK: Duration = Duration::from_millis(100);

/// How often the progress of loading a store is reported.
const PROGRESS_TICK: Duration = Duration::from_millis(200);

/// Runs the roles that `start` spawns until a signal arrives or a role fails. `start` binds all
/// ports.
pub(crate) async fn run(
    role: Role,
    source: &ConfigArgs,
    flags: ParsedRoleFlags,
    start: impl AsyncFnOnce(&Config, &mut Process) -> Result<()>,
) -> Result<ExitCode> {
    reload_on_hangup()?;
    let file = ConfigFile::open(source, &flags.settings, role).map(Box::new);
    let config = services_config::load(source, flags.settings, Some(role))?;
    let unread_variables = services_config::check_variables(&Cli::variables())?;
    let telemetry = common_server::telemetry::init(&config.telemetry, &role.name())?;

    for warning in exposure::warnings(&config, role) {
        tracing::warn!("{warning}");
    }
    if !flags.ignored.is_empty() {
        let ignored = flags.ignored.join("; ");
        tracing::warn!(
            ignored,
            "flags of other pickers and routers that have no effect here"
        );
    }
    for note in unread_variables.into_iter().chain(config.notes().await) {
        tracing::warn!("{note}");
    }

    tune_system(role);

    let mut process = Process::new(&config);
    cancel_on_signal(process.draining.clone())?;
    if role == Role::Gateway {
        cancel_at_pre_stop(process.leaving.clone())?;
    }

    let warnings = FindingReporter::default();
    warnings.set(config.warnings.clone());
    let mut reloads = process.reloads();
    process.spawn_until_stop("configuration's warnings", async move {
        loop {
            warnings.set(reloads.next().await.warnings.clone());
        }
    });

    let following = process.callers.changing.clone().follow(process.reloads());
    process.spawn_until_stop("admitted hosts", following);

    let data = match role {
        Role::Store => Some(services_config::raft_settings(&config)?.data),
        _ => config.store.data.clone(),
    };
    let shortages = shortages::monitor(process.metrics.clone(), data);
    process.spawn_until_stop("shortages", shortages);

    Box::pin(start(&config, &mut process)).await?;

    if let Some(file) = file {
        let following = file.follow(&config, process.policy.take(), process.reloaded.clone());
        process.spawn_until_stop("configuration file", following);
    }

    let serving = process.roles.serve(config.drain_timeout.duration());
    let served = tokio::spawn(serving).await.context("roles")?;
    let code = exit_code(served);

    telemetry.shutdown().await;
    Ok(code)
}

/// The chart's `preStop` hook, `kvatlas sleep`, sends SIGUSR1 when it begins.
fn cancel_at_pre_stop(leaving: CancellationToken) -> Result<()> {
    let mut pre_stop = signal(SignalKind::user_defined1()).context("handling SIGUSR1")?;
    tokio::spawn(async move {
        pre_stop.recv().await;
        tracing::info!(
            signal = "SIGUSR1",
            "leaving; each client's connection closes after its next response"
        );
        leaving.cancel();
    });
    Ok(())
}

/// The hook also precedes a restart of the container, when only the probe takes the pod out of its
/// Service. gRPC health checks keep passing, because callers of `Pick` obey them.
async fn fail_readyz_while_leaving(
    State(leaving): State<Readiness>,
    request: Request,
    next: Next,
) -> Response {
    let report = leaving.report();
    if !report.ready && request.uri().path() == "/readyz" {
        return (StatusCode::SERVICE_UNAVAILABLE, Json(report)).into_response();
    }
    next.run(request).await
}

/// Sets the operating system's limits and options for this process.
pub(crate) fn tune_system(role: Role) {
    raise_file_limit();
    super::freed_memory::return_promptly();
    tokio::spawn(super::freed_memory::return_while_idle());
    #[cfg(target_os = "linux")]
    if !affords_huge_pages(role) && std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        refuse_huge_pages();
    }
}

/// Huge pages cost a store about 50 MiB, which a small one needs for its blocks.
#[cfg(target_os = "linux")]
fn affords_huge_pages(role: Role) -> bool {
    match role {
        Role::Gateway => false,
        Role::Store | Role::Standalone => common_server::memory::share(1) >= 1 << 30,
        _ => true,
    }
}

/// Most systems default to 1,024 open files, which 500 streams use up.
fn raise_file_limit() {
    let mut files = getrlimit(Resource::Nofile);
    let limit = std::mem::replace(&mut files.current, files.maximum);
    if let Err(error) = setrlimit(Resource::Nofile, files) {
        tracing::info!(limit, %error, "the limit on open files stays; `ulimit -n` raises it");
    }
}

/// A burst of connections leaves a few live objects in most huge pages of the heap. The allocator
/// returns the rest, and Linux would fill those pages up again, up to the peak.
#[cfg(target_os = "linux")]
fn refuse_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::info!(%error, "huge pages stay on, so freed memory may become resident again");
    }
}

fn exit_code(served: Result<(), ServeError>) -> ExitCode {
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let code = error.exit_code();
            tracing::error!(
                error = format!("{:#}", anyhow::Error::from(error)),
                "stopped"
            );
            ExitCode::from(code)
        }
    }
}

/// The state that the roles of a process share. Shutdown has two steps: the process drains, and
/// then its roles stop.
pub(crate) struct Process {
    /// Cancelled by a signal. The process is not ready from then on.
    pub(crate) draining: CancellationToken,
    /// Makes a gateway send its clients elsewhere. Cancelled with `draining`, or earlier by the
    /// `preStop` hook.
    pub(crate) leaving: CancellationToken,
    pub(crate) callers: Callers,
    pub(crate) metrics: Metrics,
    pub(crate) failed_calls: FailedCallCounters,
    pub(crate) readiness: Readiness,
    /// Counts the decisions of the picker or the scorer for the dashboard.
    pub(crate) counter: Arc<HistoryRecorder>,
    /// The running roles, and the token that stops them.
    pub(crate) roles: RoleTasks,
    /// The pool as it was at the start, if its traffic policy adds to the configured models.
    pub(super) policy: Option<Arc<PoolView>>,
    /// Its first value is never read.
    reloaded: watch::Sender<Arc<Config>>,
}

/// The settings in effect after each reload of the configuration file.
pub(crate) struct ReloadedConfigReceiver(watch::Receiver<Arc<Config>>);

impl ReloadedConfigReceiver {
    /// Skips all but the newest. Never completes in a process without a file.
    pub(crate) async fn next(&mut self) -> Arc<Config> {
        if self.0.changed().await.is_err() {
            return std::future::pending().await;
        }
        Arc::clone(&self.0.borrow_and_update())
    }
}

impl Process {
    pub(crate) fn new(config: &Config) -> Self {
        let draining = CancellationToken::new();
        let readiness = Readiness::until(&draining);
        let metrics = Metrics::default();
        metrics.register(|registry| {
            common_server::access::register(registry);
            common_server::tls::register(registry);
            common_server::finding::register(registry);
            common_server::telemetry::register(registry);
            readiness.register(registry);
        });

        Self {
            callers: Callers::of(config),
            metrics,
            failed_calls: FailedCallCounters::default(),
            counter: HistoryRecorder::start(),
            readiness,
            roles: RoleTasks::new(CancellationToken::new()),
            leaving: draining.child_token(),
            draining,
            policy: None,
            reloaded: watch::Sender::default(),
        }
    }

    /// Call this while the roles start, so that no reload is missed.
    pub(crate) fn reloads(&self) -> ReloadedConfigReceiver {
        ReloadedConfigReceiver(self.reloaded.subscribe())
    }

    /// Admits the hosts of the store's current members, whose addresses `members` returns.
    pub(super) fn admit_members(&mut self, members: impl Fn() -> Vec<String> + Send + 'static) {
        let following = self.callers.follow_members(members);
        self.spawn_until_stop("store's members", following);
    }

    /// Metrics, probes, and the description of all routes.
    pub(crate) fn routes(&self) -> Router {
        let leaving = Readiness::until(&self.leaving);
        admin::router(self.metrics.clone(), self.readiness.clone())
            .layer(from_fn_with_state(leaving, fail_readyz_while_leaving))
            .merge(admin::openapi(include_str!("../openapi.yaml")))
    }

    /// Serves metrics, probes and `more` until the roles stop, for a process without a scorer.
    pub(crate) fn serve_http(&mut self, config: &Config, port: BoundPort, more: Router) {
        // Commands that need a scorer ask this route where to find one.
        let ports = Json(serde_json::json!({ "grpc": null, "scorers": config.epp.scorers }));
        let routes = self
            .routes()
            .route("/v1/ports", get(move || async move { ports }));

        let served = answer_http(
            port,
            routes.merge(more),
            self.failed_calls.clone(),
            self.roles.stop(),
        );
        self.roles.spawn("HTTP", served);
    }

    /// Waits for `opening`. Meanwhile serves probes on `http`, and reports the progress through
    /// `gate`. Returns the port, which stays open, with the store.
    pub(super) async fn answer_probes_while<T>(
        &self,
        http: BoundPort,
        gate: &ReadinessConditionHandle,
        progress: &LoadProgress,
        opening: impl Future<Output = Result<T>>,
    ) -> Result<(BoundPort, T)> {
        let (for_probes, http) = http.split().context("HTTP")?;
        let stop = CancellationToken::new();
        let _stop_on_return = stop.clone().drop_guard();
        tokio::spawn(answer_http(
            for_probes,
            self.routes(),
            self.failed_calls.clone(),
            stop,
        ));

        let mut tick = tokio::time::interval(PROGRESS_TICK);
        let mut opening = pin!(opening);
        loop {
            tokio::select! {
                opened = &mut opening => return Ok((http, opened?)),
                _ = tick.tick() => gate.not_ready(progress.to_string()),
            }
        }
    }

    /// Runs `task` as a role, and drops it when the roles stop. The task may end before that, which
    /// would otherwise count as the role's failure.
    pub(crate) fn spawn_until_stop(
        &mut self,
        name: impl Into<String>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let stop = self.roles.stop();
        let task = Box::pin(task);
        self.roles.spawn(name.into(), async move {
            stop.run_until_cancelled(task).await;
            stop.cancelled().await;
        });
    }

    /// Once draining begins, runs `drain` and then stops the roles. If the roles stop first,
    /// cancels `draining` and skips `drain`.
    pub(crate) fn stop_after_drain(&self, drain: impl Future<Output = ()> + Send + 'static) {
        let draining = self.draining.clone();
        let stop = self.roles.stop();

        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => draining.cancel(),
                () = draining.cancelled() => {
                    stop.run_until_cancelled(drain).await;
                    stop.cancel();
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn readiness_probe_reports_progress_while_the_store_loads() {
        let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = http.local_addr().unwrap();
        let process = Process::new(&Config::default());
        let gate = process.readiness.gate("node");
        let progress = LoadProgress::default();
        progress.plan(80_000_000);
        progress.add(20_000_000);

        // The store is read when somebody has been told how far it is.
        let opening = async {
            loop {
                let mut client = TcpStream::connect(address).await?;
                let request = b"GET /readyz HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
                client.write_all(request).await?;
                let mut answer = String::new();
                client.read_to_string(&mut answer).await?;
                if answer.contains("25 % of 80 MB") {
                    return Ok::<_, anyhow::Error>(());
                }
            }
        };

        let loaded = process
            .answer_probes_while(http.into(), &gate, &progress, opening)
            .await;
        assert_eq!(loaded.unwrap().0.address().unwrap(), address);
    }

    #[tokio::test]
    async fn roles_stop_only_after_the_drain_completes() {
        let process = Process::new(&Config::default());
        let (done, wait) = tokio::sync::oneshot::channel::<()>();
        process.stop_after_drain(async {
            let _ = wait.await;
        });

        process.draining.cancel();
        tokio::task::yield_now().await;
        assert!(!process.roles.stop().is_cancelled());

        done.send(()).unwrap();
        process.roles.stop().cancelled().await;
    }

    #[tokio::test]
    async fn stopping_the_roles_also_starts_the_drain() {
        let process = Process::new(&Config::default());
        process.stop_after_drain(pending());
        process.roles.stop().cancel();
        process.draining.cancelled().await;
    }
}
