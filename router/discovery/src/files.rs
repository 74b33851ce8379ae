//! Manifests in files, read again when they change.

mod load;
mod missing;
mod read;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::departures::{Departure, DepartureTracker, QUEUE};
use crate::manifest::{Mistake, Mistakes, Resolved};
use crate::source::{Discovery, Publisher, Trouble};
use crate::view::Strategy;
use load::{LoadedPool, load};
use missing::{Missing, MissingFiles};
use read::{FileContent, Seen, read_all, same_contents};

/// Between two readings, whatever the settings say.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
/// Departures that are told per look at the files.
const TOLD_AT_ONCE: usize = 1_024;

/// Where the manifests are, and which pool of theirs is meant.
#[derive(Debug, Clone)]
pub struct FileSettings {
    /// Files, and folders whose `*.yaml`, `*.yml` and `*.json` files are read.
    pub paths: Vec<PathBuf>,
    /// The InferencePool; `None`: the only one there is.
    pub pool_name: Option<String>,
    /// Its namespace, which is also that of manifests that name none; `None`:
    /// `default` for those, and a pool of any namespace.
    pub pool_namespace: Option<String>,
    /// How endpoints are picked where no manifest says it.
    pub strategy: Strategy,
    /// How often the files are read.
    pub poll: Duration,
    /// A change is taken when nothing has been written for this long, so that a
    /// file is not taken half written.
    pub settle: Duration,
    /// Files that are written again and again for this long are told as a
    /// mistake; what was good last stays.
    pub patience: Duration,
    /// How long an endpoint must have been gone until it counts as departed, and
    /// how long what a missing file held stays.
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
            patience: Duration::from_secs(10),
            departure_grace: Duration::from_secs(30),
        }
    }
}

/// Reads the manifests, and follows their changes from then on: a good change
/// replaces the view at once, a broken one leaves it and is told in
/// [`SourceStatus::last_error`](crate::SourceStatus). Endpoints that are gone for good are told
/// once each; while nobody reads them, they wait.
///
/// # Errors
/// Every mistake of every file, if they are broken from the start, or if they
/// never hold still.
pub async fn follow_files(
    settings: FileSettings,
) -> Result<(Discovery, mpsc::Receiver<Departure>), Mistakes> {
    let settings = Arc::new(settings);
    let seen = settled(&settings, read(&settings).await).await?;
    let files = seen.clone().map_err(Mistakes::some)?;
    let LoadedPool {
        resolved, files, ..
    } = judge(&settings, files, MissingFiles::default(), Vec::new()).await?;
    tracing::info!(
        pool = %resolved.pool,
        endpoints = resolved.endpoints.len(),
        "manifests read"
    );
    let publisher = Publisher::new(resolved.view(true, &settings.strategy));
    let mut discovery = publisher.discovery();
    let (queue, departures) = mpsc::channel(QUEUE);
    let mut follower = FileFollower {
        tracker: DepartureTracker::new(settings.departure_grace),
        missing: Missing::new(settings.departure_grace),
        settings,
        seen: Some(seen),
        taken: files,
        resolved: Some(resolved),
        publisher,
        queue,
    };
    follower.observe(Instant::now());
    discovery.tasks.spawn(follower.run());
    Ok((discovery, departures))
}

struct FileFollower {
    settings: Arc<FileSettings>,
    missing: Missing,
    /// What the files held when they were last taken or refused; `None` where
    /// they never held still since.
    seen: Option<Seen>,
    /// What was last taken.
    taken: Vec<FileContent>,
    /// As the files stand now; `None` while they are broken.
    resolved: Option<Resolved>,
    publisher: Publisher,
    tracker: DepartureTracker,
    queue: mpsc::Sender<Departure>,
}

impl FileFollower {
    async fn run(mut self) {
        loop {
            sleep(self.settings.poll.max(SHORTEST_PAUSE)).await;
            self.poll().await;
            self.tell_departures();
        }
    }

    async fn poll(&mut self) {
        let mut reading = read(&self.settings).await;
        if !self.is_known(&reading) {
            reading = match settled(&self.settings, reading).await {
                Ok(settled) => settled,
                Err(restless) => {
                    // Told once, until they hold still.
                    if self.seen.take().is_some() {
                        self.refuse(restless);
                    }
                    return;
                }
            };
        }
        let now = Instant::now();
        if !self.is_known(&reading) || self.missing.is_due(now) {
            self.decide(now, reading).await;
        }
    }

    fn is_known(&self, reading: &Seen) -> bool {
        let seen = self.seen.as_ref();
        seen.is_some_and(|seen| same_contents(seen, reading))
    }

    /// Takes or refuses what holds still.
    async fn decide(&mut self, now: Instant, reading: Seen) {
        self.seen = Some(reading.clone());
        let there = match reading {
            Ok(there) => there,
            Err(unread) => return self.refuse(Mistakes::some(unread)),
        };
        let gone = self.missing.look(now, &self.taken, &there);
        for path in &gone.given_up {
            tracing::warn!(path = %path.display(), "a manifest is missing for good; what it held is given up");
        }
        let taken = self.taken.clone();
        match judge(&self.settings, there, gone, taken).await {
            Ok(loaded) => self.take(loaded),
            Err(mistakes) => self.refuse(mistakes),
        }
    }

    fn take(&mut self, loaded: LoadedPool) {
        let LoadedPool {
            resolved,
            files,
            kept,
        } = loaded;
        tracing::info!(pool = %resolved.pool, "manifests changed and are taken");
        if kept > 0 {
            tracing::warn!(
                files = kept,
                grace = ?self.settings.departure_grace,
                "manifests are missing; what they held stays for the grace period"
            );
        }
        let view = resolved.view(true, &self.settings.strategy);
        self.publisher.view(view);
        self.publisher.status(|status| {
            status.last_error = None;
            status.stale = None;
            let missing = (kept > 0).then(|| {
                let reason = "are missing, and what they held stays for a while; put them back to \
                              keep it";
                Trouble::new("files", format!("{kept} {reason}"))
            });
            status.troubles = missing.into_iter().collect();
        });
        self.taken = files;
        self.resolved = Some(resolved);
    }

    fn refuse(&mut self, mistakes: Mistakes) {
        for mistake in mistakes.told() {
            tracing::warn!(%mistake, "manifests changed and are not taken; the last good ones stay");
        }
        self.resolved = None;
        self.publisher.status(|status| {
            status.refused = status.refused.saturating_add(1);
            let reason = "the manifests have mistakes, or are being written";
            status
                .stale
                .get_or_insert_with(|| Trouble::new("files", reason));
            status.last_error = Some(Arc::new(mistakes));
        });
    }

    /// Notes which endpoints are there, if that is known.
    fn observe(&mut self, now: Instant) {
        let Some(resolved) = &self.resolved else {
            self.tracker.hold(now);
            return;
        };
        self.tracker.observe(now, resolved.present());
    }

    fn tell_departures(&mut self) {
        let now = Instant::now();
        self.observe(now);
        for gone in self.tracker.due(now, TOLD_AT_ONCE) {
            tracing::info!(endpoint = %gone.address, name = gone.name, "endpoint gone for good");
            if !self.tracker.tell(&self.queue, gone) {
                return;
            }
        }
    }
}

async fn read(settings: &Arc<FileSettings>) -> Seen {
    let settings = Arc::clone(settings);
    blocking(move || read_all(&settings.paths)).await
}

/// What the files hold once two readings agree, the files' stamps too: readings that hold the
/// same may both have been made between two halves of a write.
async fn settled(settings: &Arc<FileSettings>, mut last: Seen) -> Result<Seen, Mistakes> {
    let began = Instant::now();
    loop {
        sleep(settings.settle.max(SHORTEST_PAUSE)).await;
        let reading = read(settings).await;
        if reading == last {
            return Ok(reading);
        }
        if began.elapsed() >= settings.patience {
            return Err(restless(settings));
        }
        last = reading;
    }
}

async fn judge(
    settings: &Arc<FileSettings>,
    there: Vec<FileContent>,
    gone: MissingFiles,
    taken: Vec<FileContent>,
) -> Result<LoadedPool, Mistakes> {
    let settings = Arc::clone(settings);
    blocking(move || load(&settings, there, &gone, &taken)).await
}

fn restless(settings: &FileSettings) -> Mistakes {
    let FileSettings {
        settle, patience, ..
    } = settings;
    let reason = format!(
        "written again and again for {patience:?}; taken once they hold still for {settle:?}"
    );
    Mistakes::one(Mistake::of_settings("manifests", reason))
}

/// File systems block, and large manifests take their time.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}
