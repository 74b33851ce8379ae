//! The follower's loop.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indexer_store::{Backoff, History, Position, report_divergence};
use proto_model::{Fingerprint, Revision};
use redis::Script;
use tokio::time::Instant;

use super::position::{EntryOutcome, StreamPosition};
use super::read::{self, CatchingUp, EntryPayload, StreamEntry, load};
use super::{Confirmed, FollowerState, StreamFollower, Unwritable};
use crate::checkpoint::Checkpointer;
use crate::epoch::{Opened, open};
use crate::error::LinkError;
use crate::link::Link;
use crate::metrics::set;
use crate::server::ServerInfo;
use crate::stored::Keys;

static POLL: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../scripts/poll.lua")));

/// Bytes that one read of the stream aims at.
const READ_BYTES: usize = 4 << 20;

/// A larger read is applied on a blocking thread, where it delays no query.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Most entries of one read.
const READ_ENTRIES_MAX: usize = 512;

/// How often Redis is asked for its revision while entries keep coming.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Delays between attempts while Redis is unreachable.
const RETRY: Backoff = Backoff {
    min: Duration::from_millis(50),
    max: Duration::from_secs(1),
};

pub(super) struct FollowerTask {
    shared: Arc<FollowerState>,
    keys: Keys,
    link: Link,
    checkpointer: Checkpointer,
    position: Option<StreamPosition>,
    /// Set from loading a checkpoint until a read reaches the end of the stream.
    catching_up: Option<CatchingUp>,
    /// Entries that the next read asks for.
    count: usize,
    polled_at: Instant,
    /// Redis's revision at that time.
    polled_revision: Revision,
    /// The most replicas that the server has had at a time, and its identity.
    replicas_max: (u32, String),
}

/// Why reading the stream ended.
enum ReadEnd {
    /// The server may have changed or lost data.
    OpenAgain,
    /// The next entry does not follow the position, or the state differs from the checkpoint.
    Gap,
}

impl FollowerTask {
    pub(super) fn new(follower: &StreamFollower) -> Self {
        let shared = Arc::clone(&follower.shared);
        let settings = Arc::clone(&shared.settings);
        Self {
            keys: Keys::new(&settings.prefix),
            link: Link::new(Arc::clone(&settings), shared.master.clone(), settings.poll),
            checkpointer: Checkpointer::new(
                settings,
                shared.master.clone(),
                shared.metrics.clone(),
            ),
            position: None,
            catching_up: None,
            count: 1,
            polled_at: Instant::now(),
            polled_revision: Revision(0),
            replicas_max: Default::default(),
            shared,
        }
    }

    pub(super) async fn run(mut self) {
        let closed = self.shared.closed.clone();
        tokio::select! {
            () = Box::pin(self.follow_forever()) => {}
            () = closed.cancelled() => {}
        }
        if let Some(history) = self.shared.status.borrow().history.clone() {
            history.close("the store was shut down");
        }
    }

    /// Follows until cancelled, and reconnects after every failure.
    async fn follow_forever(&mut self) {
        let mut failures = 0_u32;
        loop {
            let before = self.shared.status.borrow().confirmed;
            match self.follow().await {
                Ok(ReadEnd::OpenAgain) => {}
                Ok(ReadEnd::Gap) => self.position = None,
                Err(error) => {
                    self.link.disconnect();
                    self.shared.metrics.follow_errors.inc();
                    tracing::warn!(%error, "following Redis was interrupted");
                    let last_error = Some(error.to_string().into());
                    self.shared
                        .status
                        .send_modify(|status| status.last_error = last_error);
                }
            }
            let progressed = self.shared.status.borrow().confirmed != before;
            failures = if progressed {
                1
            } else {
                failures.saturating_add(1)
            };
            tokio::time::sleep(RETRY.delay(failures)).await;
        }
    }

    /// Opens the history, and reads the stream until it must be reopened or reloaded.
    async fn follow(&mut self) -> Result<ReadEnd, LinkError> {
        // The epoch must continue above every revision already served.
        let history = self.shared.status.borrow().history.clone();
        let served = history.map_or(Revision(0), |history| history.revision());
        let opened = open(&self.link, &self.keys, served).await?;
        self.shared.metrics.opened(&opened);
        if self.position.is_none() {
            let settings = &self.shared.settings;
            let loading = load(
                &self.link,
                &self.keys,
                &opened,
                settings,
                &mut self.catching_up,
            );
            let loaded = Box::pin(loading).await?;
            self.shared.metrics.loads.inc();
            let (state, at) = (loaded.state, loaded.revision);
            self.position = Some(StreamPosition::loaded(
                state,
                at,
                loaded.total,
                opened.revision,
            ));
        }
        self.serve_if_ready(&opened);
        if let Some(ended) = self.poll_revision().await? {
            return Ok(ended);
        }
        loop {
            if let Some(ended) = self.read(&opened).await? {
                return Ok(ended);
            }
        }
    }

    /// Reads once, and asks Redis for its revision if there was nothing.
    async fn read(&mut self, opened: &Opened) -> Result<Option<ReadEnd>, LinkError> {
        let Some(position) = &self.position else {
            return Ok(Some(ReadEnd::Gap));
        };
        if let Some(catching_up) = &mut self.catching_up {
            catching_up.renew(&self.link, &self.keys).await?;
        }
        let mut command = redis::cmd("XREAD");
        let block = u64::try_from(self.shared.settings.poll.as_millis()).unwrap_or(u64::MAX);
        command.arg("COUNT").arg(self.count).arg("BLOCK").arg(block);
        command.arg("STREAMS").arg(self.keys.stream());
        command.arg(format!("{}-0", position.revision.0));
        let sent = Confirmed::now();
        let entries = read::entries(self.link.command(&command).await?)?;
        let (found, asked_for) = (entries.len(), self.count);
        // A checkpoint has trimmed what was missing, and no later entry shows the gap.
        if found == 0 && position.revision < self.polled_revision {
            return Ok(Some(ReadEnd::Gap));
        }
        self.catching_up.take_if(|_| found < asked_for);
        if let Some(ended) = self.take(entries).await {
            return Ok(Some(ended));
        }
        self.serve_if_ready(opened);
        if found == 0 || self.polled_at.elapsed() > POLL_EVERY {
            return self.poll_revision().await;
        }
        self.record_reply(sent, found < asked_for);
        Ok(None)
    }

    /// Starts serving a loaded state once it has reached the revision at opening.
    fn serve_if_ready(&mut self, opened: &Opened) {
        let Some(position) = &mut self.position else {
            return;
        };
        position.must_reach(opened.revision);
        let (status, settings) = (&self.shared.status, &self.shared.settings.history);
        let known = status.borrow().history.clone();
        if let Some(history) = position.serve_if_ready(known, &opened.epoch, settings) {
            status.send_modify(|status| status.history = Some(history));
        }
    }

    /// Applies the entries of one read.
    async fn take(&mut self, entries: Vec<StreamEntry>) -> Option<ReadEnd> {
        let Some(mut position) = self.position.take() else {
            return Some(ReadEnd::Gap);
        };
        let size = |entry: &StreamEntry| match entry.what {
            EntryPayload::Batch { bytes, .. } => bytes,
            EntryPayload::Epoch { .. } => 0,
        };
        let (bytes, count) = (entries.iter().map(size).sum::<usize>(), entries.len());
        let apply = move || (apply_entries(&mut position, &entries), position);
        let applied = match bytes <= INLINE_BYTES_MAX {
            true => Ok(apply()),
            false => tokio::task::spawn_blocking(apply).await,
        };
        let Ok((ended, position)) = applied else {
            return Some(ReadEnd::Gap);
        };
        let position = self.position.insert(position);
        if ended.is_some() {
            return ended;
        }
        if let Some(size) = bytes.checked_div(count) {
            self.count = (READ_BYTES / size.max(1)).clamp(1, READ_ENTRIES_MAX);
            self.shared.metrics.followed_batches.inc_by(count as u64);
            set(&self.shared.metrics.revision, position.revision.0);
        }
        None
    }

    /// Asks Redis for its revision, and starts a checkpoint if one is due.
    async fn poll_revision(&mut self) -> Result<Option<ReadEnd>, LinkError> {
        self.polled_at = Instant::now();
        let mut invocation = POLL.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.probe());
        let sent = Confirmed::now();
        let mut answer = self.link.script(&mut invocation).await?;
        if answer.text()? != "same" {
            return Ok(Some(ReadEnd::OpenAgain));
        }
        let _epoch = answer.text()?;
        let revision = Revision(answer.number()?);
        self.polled_revision = revision;
        let total = answer.number()?;
        let (checkpoint_total, checkpoint_bytes) = (answer.number()?, answer.number()?);
        self.shared.metrics.stream(total, checkpoint_total);
        let (refusal, server) = (answer.text()?, self.link.server().await?);
        let needs_reference = answer.number()? == 1;
        let reference = (Revision(answer.number()?), answer.number()?);
        let reason = self.why_unwritable(&refusal, &server);
        self.shared.status.send_modify(|status| {
            let since_ms = status
                .unwritable
                .as_ref()
                .map_or(sent.at_ms, |it| it.since_ms);
            status.unwritable = reason.map(|reason| Unwritable { reason, since_ms });
        });
        let Some(position) = &self.position else {
            return Ok(Some(ReadEnd::Gap));
        };
        if revision < position.revision {
            return Ok(Some(ReadEnd::OpenAgain));
        }
        let up_to_date = revision == position.revision && position.served().is_some();
        if let (Some(history), Some(epoch)) = (position.served(), &position.epoch) {
            if differs(history, reference) {
                report_divergence("the store on Redis", reference.0);
                return Ok(Some(ReadEnd::Gap));
            }
            self.checkpointer.start_if_due(
                history,
                epoch,
                position.total,
                checkpoint_total,
                checkpoint_bytes,
                needs_reference,
            );
        }
        self.record_reply(sent, up_to_date);
        Ok(None)
    }

    /// Why events do not reach this server, or may go to another. `refusal` is its answer to a write.
    fn why_unwritable(&mut self, refusal: &str, server: &ServerInfo) -> Option<String> {
        if !refusal.is_empty() {
            return Some(format!("Redis refuses writes: {refusal}"));
        }
        let (replicas, wanted) = (server.replicas?, self.shared.settings.replicas_min);
        if server.identity != self.replicas_max.1 {
            self.replicas_max = (0, server.identity.clone());
        }
        self.replicas_max.0 = self.replicas_max.0.max(replicas);
        if replicas < wanted {
            return Some(format!(
                "Redis has {replicas} of the {wanted} replicas that appends wait for (replicas_min)"
            ));
        }
        // A failover takes a replica away. Without that, silent Sentinels do no harm.
        (replicas < self.replicas_max.0 && self.shared.master.is_unconfirmed()).then(|| {
            "Redis's master has lost a replica, and no majority of the Sentinels confirms that it is still the master".to_owned()
        })
    }

    /// Records a reply to a request made at `sent`. `up_to_date` says that the reply showed nothing
    /// missing.
    fn record_reply(&self, sent: Confirmed, up_to_date: bool) {
        let served = self
            .position
            .as_ref()
            .is_some_and(|position| position.served().is_some());
        self.shared.status.send_modify(|status| {
            status.replied_at = Some(Instant::now());
            status.last_error = None;
            if up_to_date && served {
                status.confirmed = Some(sent);
            }
        });
        if up_to_date && served {
            let seconds = sent.at_ms as f64 / 1e3;
            self.shared.metrics.confirmed_seconds.set(seconds);
        }
    }
}

/// Whether the history had another hash at the checkpoint's revision. The checkpoint is the
/// reference, because every process that starts loads it.
fn differs(history: &History, (revision, hash): (Revision, u64)) -> bool {
    let own = history.position().fingerprint;
    let fingerprint = own.map(|own| Fingerprint { hash, ..own });
    history.agrees_with(Position {
        revision,
        fingerprint,
    }) == Some(false)
}

fn apply_entries(position: &mut StreamPosition, entries: &[StreamEntry]) -> Option<ReadEnd> {
    entries.iter().find_map(|entry| match position.take(entry) {
        Ok(EntryOutcome::Taken) => None,
        Ok(EntryOutcome::Gap) => {
            let (at, found) = (position.revision.0, entry.revision.0);
            tracing::info!(at, found, "the stream does not go on from here; loading");
            Some(ReadEnd::Gap)
        }
        // The history is closed only when the store is.
        Err(_) => Some(ReadEnd::OpenAgain),
    })
}
