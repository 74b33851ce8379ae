//! Manifests in files, read again when they change.

mod load;
mod missing;
mod read;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use load::{LoadedPool, load};
use missing::{MissingFiles, MissingTracker};
use read::{FileContent, FilesRead, read_all, same_contents};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::departures::{Departure, DepartureTracker, QUEUE_CAPACITY};
use crate::manifest::{ManifestError, ManifestErrors, ResolvedPool};
use crate::source::{Discovery, PoolViewSender, SourceError};
use crate::view::Strategy;

/// The shortest interval between two reads, regardless of the settings.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The most departures that one poll sends.
const DEPARTURES_PER_POLL: usize = 1_024;

/// Where the manifests are, and which of their pools to follow.
#[derive(Debug, Clone)]
pub struct FileSettings {
    /// Files, and folders whose `*.yaml`, `*.yml` and `*.json` files are read.
    pub paths: Vec<PathBuf>,
    /// The InferencePool's name. `None` selects the only pool.
    pub pool_name: Option<String>,
    /// The pool's namespace, also the default for manifests without one. With `None` that default
    /// is `default`, and the pool may be in any namespace.
    pub pool_namespace: Option<String>,
    /// The strategy where no manifest sets one.
    pub strategy: Strategy,
    /// How often the files are read.
    pub poll: Duration,
    /// A change is applied once the files have been unchanged for this long, so that a half-written
    /// file is not used.
    pub settle: Duration,
    /// Files that keep changing for this long are reported as an error. The last good pool stays
    /// in use.
    pub settle_timeout: Duration,
    /// How long an endpoint must be absent to count as departed, and how long the content of a
    /// missing file stays in use.
    pub departure_grace: Duration,
}

impl Default for FileSettings {
    fn default() -> Self {
        Self {
            paths: Vec::new(),
            pool_name: None,
            pool_namespace: None,
            strategy: Strategy::default(),
            poll: Duration::from_secs(1),
            settle: Duration::from_millis(100),
            settle_timeout: Duration::from_secs(10),
            departure_grace: Duration::from_secs(30),
        }
    }
}

/// Reads the manifests and follows their changes. A valid change replaces the view. An invalid one
/// keeps the view and is reported in [`SourceStatus::last_error`](crate::SourceStatus). Each
/// departure is sent once, and waits until the receiver has capacity.
///
/// # Errors
/// All errors, if the files are invalid at the start or never stop changing.
pub fn follow_files(
    settings: FileSettings,
) -> BoxFuture<'static, Result<(Discovery, mpsc::Receiver<Departure>), ManifestErrors>> {
    Box::pin(async move {
        let settings = Arc::new(settings);
        let seen = settled(&settings, read(&settings).await).await?;
        let files = seen.clone().map_err(ManifestErrors::some)?;
        let LoadedPool {
            resolved, files, ..
        } = load_blocking(&settings, files, MissingFiles::default(), Vec::new()).await?;
        tracing::info!(
            pool = %resolved.pool,
            endpoints = resolved.endpoints.len(),
            "manifests read"
        );

        let publisher = PoolViewSender::new(resolved.view(true, &settings.strategy));
        let mut discovery = publisher.discovery();
        let (queue, departures) = mpsc::channel(QUEUE_CAPACITY);
        let mut follower = FileFollower {
            tracker: DepartureTracker::new(settings.departure_grace),
            missing: MissingTracker::new(settings.departure_grace),
            settings,
            seen: Some(seen),
            applied: files,
            resolved: Some(resolved),
            publisher,
            queue,
        };

        follower.observe(Instant::now());
        discovery.tasks.spawn(follower.run());
        Ok((discovery, departures))
    })
}

struct FileFollower {
    settings: Arc<FileSettings>,
    missing: MissingTracker,
    /// The last read that was applied or refused. `None` if the files have not settled since.
    seen: Option<FilesRead>,
    /// The files behind the current view.
    applied: Vec<FileContent>,
    /// The pool that the files describe. `None` while they are invalid.
    resolved: Option<ResolvedPool>,
    publisher: PoolViewSender,
    tracker: DepartureTracker,
    queue: mpsc::Sender<Departure>,
}

impl FileFollower {
    async fn run(mut self) {
        loop {
            sleep(self.settings.poll.max(READ_INTERVAL_MIN)).await;
            self.poll().await;
            self.send_departures();
        }
    }

    async fn poll(&mut self) {
        let mut files_read = read(&self.settings).await;
        if !self.is_unchanged(&files_read) {
            files_read = match settled(&self.settings, files_read).await {
                Ok(settled) => settled,
                Err(unsettled) => {
                    // Report this once, until the files settle.
                    if self.seen.take().is_some() {
                        self.refuse(unsettled);
                    }
                    return;
                }
            };
        }

        let now = Instant::now();
        if !self.is_unchanged(&files_read) || self.missing.is_due(now) {
            self.apply_or_refuse(now, files_read).await;
        }
    }

    fn is_unchanged(&self, files_read: &FilesRead) -> bool {
        let seen = self.seen.as_ref();
        seen.is_some_and(|seen| same_contents(seen, files_read))
    }

    /// Applies or refuses files that have settled.
    async fn apply_or_refuse(&mut self, now: Instant, files_read: FilesRead) {
        self.seen = Some(files_read.clone());
        let present = match files_read {
            Ok(present) => present,
            Err(unread) => return self.refuse(ManifestErrors::some(unread)),
        };

        let gone = self.missing.update(now, &self.applied, &present);
        for path in &gone.expired {
            tracing::warn!(path = %path.display(), "a manifest is missing for good; what it held is given up");
        }

        let applied = self.applied.clone();
        match load_blocking(&self.settings, present, gone, applied).await {
            Ok(loaded) => self.apply(loaded),
            Err(errors) => self.refuse(errors),
        }
    }

    fn apply(&mut self, loaded: LoadedPool) {
        let LoadedPool {
            resolved,
            files,
            kept,
        } = loaded;
        tracing::info!(pool = %resolved.pool, "manifests changed and were applied");
        if kept > 0 {
            tracing::warn!(
                files = kept,
                grace = ?self.settings.departure_grace,
                "manifests are missing; what they held stays for the grace period"
            );
        }

        let mut errors = Vec::new();
        if kept > 0 {
            let reason = format!(
                "{kept} are missing, and what they held stays for a while; put them back to keep it"
            );
            errors.push(SourceError::new("files", reason));
        }
        self.publisher
            .view(resolved.view(true, &self.settings.strategy));
        self.publisher.status(|status| {
            status.last_error = None;
            status.stale = None;
            status.errors = errors;
        });

        self.applied = files;
        self.resolved = Some(resolved);
    }

    fn refuse(&mut self, errors: ManifestErrors) {
        for error in errors.listed() {
            tracing::warn!(mistake = %error, "manifests changed and were rejected; the last valid ones stay in use");
        }

        self.resolved = None;
        self.publisher.status(|status| {
            status.refused = status.refused.saturating_add(1);
            let reason = "the manifests have mistakes, or are being written";
            status
                .stale
                .get_or_insert_with(|| SourceError::new("files", reason));
            status.last_error = Some(Arc::new(errors));
        });
    }

    /// Passes the present endpoints to the tracker, or restarts its grace periods if they are
    /// unknown.
    fn observe(&mut self, now: Instant) {
        let Some(resolved) = &self.resolved else {
            self.tracker.restart_grace(now);
            return;
        };
        self.tracker.observe(now, resolved.present());
    }

    fn send_departures(&mut self) {
        let now = Instant::now();
        self.observe(now);
        for gone in self.tracker.due(now, DEPARTURES_PER_POLL) {
            tracing::info!(endpoint = %gone.address, name = gone.name, "endpoint gone for good");
            if !self.tracker.send(&self.queue, gone) {
                return;
            }
        }
    }
}

async fn read(settings: &Arc<FileSettings>) -> FilesRead {
    let settings = Arc::clone(settings);
    blocking(move || read_all(&settings.paths)).await
}

/// Reads until two consecutive reads are equal, including their stamps. Equal content is not
/// enough: both reads may have caught the middle of a write.
async fn settled(
    settings: &Arc<FileSettings>,
    mut last: FilesRead,
) -> Result<FilesRead, ManifestErrors> {
    let began = Instant::now();
    loop {
        sleep(settings.settle.max(READ_INTERVAL_MIN)).await;
        let files_read = read(settings).await;
        if files_read == last {
            return Ok(files_read);
        }
        if began.elapsed() >= settings.settle_timeout {
            return Err(unsettled(settings));
        }
        last = files_read;
    }
}

async fn load_blocking(
    settings: &Arc<FileSettings>,
    present: Vec<FileContent>,
    gone: MissingFiles,
    applied: Vec<FileContent>,
) -> Result<LoadedPool, ManifestErrors> {
    let settings = Arc::clone(settings);
    blocking(move || load(&settings, present, &gone, &applied)).await
}

fn unsettled(settings: &FileSettings) -> ManifestErrors {
    let FileSettings {
        settle,
        settle_timeout,
        ..
    } = settings;
    let reason = format!(
        "written again and again for {settle_timeout:?}; taken once they hold still for {settle:?}"
    );
    ManifestErrors::one(ManifestError::of_settings("manifests", reason))
}

/// Runs `work` off the async threads: file I/O blocks, and large manifests are slow to parse.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}
