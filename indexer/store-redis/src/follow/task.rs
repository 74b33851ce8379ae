//! The follower's loop.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use indexer_store::{Backoff, Position, WatchedState, report_divergence};
use proto_model::{Fingerprint, Revision};
use redis::Script;
use tokio::time::Instant;

use super::position::{EntryContinuity, ReplicaAtStreamPosition};
use super::read::load;
use super::{FollowerStatus, SharedStreamFollower, StreamFollower};
use crate::budget::UncheckpointedByteLimits;
use crate::checkpoint::Checkpointer;
use crate::epoch::{HistoryMetadataAtOpen, open};
use crate::error::LinkError;
use crate::link::{MasterLink, ScriptReply, ServerInfo, millis};
use crate::memory::make_room;
use crate::metrics::set;
use crate::stored::RedisKeyNames;
use crate::stream::{self, EntryPayload, StreamEntry};

static POLL: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../scripts/poll.lua")));

static FIT_READ: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../scripts/fit_read.lua")));

/// Bytes that one read of the stream aims at.
const READ_BYTES: usize = 4 << 20;

/// Most bytes of one read of a backlog, unless a single entry is larger.
const READ_BYTES_MAX: u64 = 2 * READ_BYTES as u64;

/// After a read that took longer, the next one is smaller, so that a narrow link is not overrun again.
const READ_TIME: Duration = Duration::from_secs(1);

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

/// A block's hash and key in a checkpoint.
const BLOCK_BYTES_MIN: u64 = 16;

/// When a writer tries again to load an index that was too large for it.
const TOO_LARGE_PAUSE: Duration = Duration::from_secs(600);

pub(super) struct FollowerTask {
    shared: Arc<SharedStreamFollower>,
    keys: RedisKeyNames,
    link: MasterLink,
    checkpointer: Checkpointer,
    position: Option<ReplicaAtStreamPosition>,
    /// Entries that the next read asks for.
    entries_per_read: usize,
    polled_at: Instant,
    /// Redis's revision at `polled_at`.
    polled_revision: Revision,
    /// The bytes of all batches at `polled_at`.
    polled_total: u64,
    /// The most replicas that the server has had at a time.
    replicas_max: u32,
    /// The identity of the server that `replicas_max` is about.
    replicas_max_server: String,
}

/// The reply of `poll.lua`.
struct PollReply {
    revision: Revision,
    /// Bytes of all batches so far.
    total: u64,
    checkpoint_total: u64,
    checkpoint_bytes: u64,
    /// The server's answer to a write; empty if it accepts writes.
    refusal: String,
    /// Whether a checkpoint is due whatever the sizes, because none has a hash yet or Redis needs room.
    is_requested: bool,
    /// The revision and the hash of a checkpoint, which every copy of the state must agree with.
    reference_revision: Revision,
    reference_hash: u64,
}

impl PollReply {
    /// `None` if the server is not the one that the epoch began on.
    fn read(mut answer: ScriptReply) -> Result<Option<Self>, LinkError> {
        if answer.text()? != "same" {
            return Ok(None);
        }

        let _epoch = answer.text()?;
        Ok(Some(Self {
            revision: Revision(answer.number()?),
            total: answer.number()?,
            checkpoint_total: answer.number()?,
            checkpoint_bytes: answer.number()?,
            refusal: answer.text()?,
            is_requested: answer.number()? == 1,
            reference_revision: Revision(answer.number()?),
            reference_hash: answer.number()?,
        }))
    }
}

/// Why reading the stream ended.
enum ReadStopReason {
    /// The server may have changed or lost data.
    OpenAgain,
    /// The next entry does not follow the position, or the state differs from the checkpoint.
    Gap,
    /// The index does not fit into a process that needs it only for checkpoints.
    TooLarge,
}

impl FollowerTask {
    pub(super) fn new(follower: &StreamFollower) -> Self {
        let shared = Arc::clone(&follower.shared);
        let settings = Arc::clone(&shared.settings);
        Self {
            keys: RedisKeyNames::new(&settings.prefix),
            link: MasterLink::new(Arc::clone(&settings), shared.master.clone(), settings.poll),
            checkpointer: Checkpointer::new(
                settings,
                shared.master.clone(),
                shared.metrics.clone(),
            ),
            position: None,
            entries_per_read: 1,
            polled_at: Instant::now(),
            polled_revision: Revision(0),
            polled_total: 0,
            replicas_max: 0,
            replicas_max_server: String::new(),
            shared,
        }
    }

    pub(super) async fn run(mut self) {
        let closed = self.shared.closed.clone();
        tokio::select! {
            () = Box::pin(self.follow_forever()) => {}
            () = closed.cancelled() => {}
        }

        if let Some(watched) = self.shared.status.borrow().watched.clone() {
            watched.close("the store was shut down");
        }
    }

    /// Follows until cancelled, and reconnects after every failure.
    async fn follow_forever(&mut self) {
        let mut failures = 0_u32;
        loop {
            let before = self.shared.status.borrow().confirmed;
            match self.follow().await {
                Ok(ReadStopReason::OpenAgain) => {}
                Ok(ReadStopReason::Gap) => self.position = None,
                Ok(ReadStopReason::TooLarge) => self.drop_index_and_pause().await,
                Err(error) => {
                    self.link.disconnect();
                    self.entries_per_read = 1;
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

    fn is_too_large(&self, blocks: u64) -> bool {
        blocks > self.shared.settings.checkpoint.writer_blocks_max
            && !self.shared.first_watch.is_cancelled()
    }

    async fn drop_index_and_pause(&mut self) {
        tracing::warn!(
            blocks_max = self.shared.settings.checkpoint.writer_blocks_max,
            "the index is too large for this process's memory; a scorer must write the checkpoints"
        );
        self.position = None;
        let before = self.shared.status.send_replace(FollowerStatus::default());
        if let Some(watched) = before.watched {
            // A first watch may have begun in this very moment.
            watched.close("the index was dropped");
        }

        let pause = tokio::time::sleep(TOO_LARGE_PAUSE);
        self.shared.first_watch.run_until_cancelled(pause).await;
    }

    /// Opens the history, and reads the stream until it must be reopened or reloaded.
    async fn follow(&mut self) -> Result<ReadStopReason, LinkError> {
        // The epoch must continue above every revision already served.
        let watched = self.shared.status.borrow().watched.clone();
        let served = watched.map_or(Revision(0), |watched| watched.revision());
        let opened = open(&self.link, &self.keys, served).await?;
        self.shared.metrics.opened(&opened);

        if self.position.is_none() {
            if self.is_too_large(opened.checkpoint.bytes / BLOCK_BYTES_MIN) {
                return Ok(ReadStopReason::TooLarge);
            }
            self.position = Some(self.load_checkpoint(&opened).await?);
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

    async fn load_checkpoint(
        &self,
        opened: &HistoryMetadataAtOpen,
    ) -> Result<ReplicaAtStreamPosition, LinkError> {
        let settings = &self.shared.settings;
        let loading = load(&self.link, &self.keys, opened, settings);
        let loaded = Box::pin(loading).await?;
        self.shared.metrics.loads.inc();

        Ok(ReplicaAtStreamPosition::loaded(
            loaded.state,
            loaded.revision,
            loaded.total,
            opened.revision,
        ))
    }

    /// Reads once, and asks Redis for its revision if there was nothing.
    async fn read(
        &mut self,
        opened: &HistoryMetadataAtOpen,
    ) -> Result<Option<ReadStopReason>, LinkError> {
        let Some(position) = &self.position else {
            return Ok(Some(ReadStopReason::Gap));
        };
        if self.is_too_large(position.blocks()) {
            return Ok(Some(ReadStopReason::TooLarge));
        }

        if self.polled_total.saturating_sub(position.total) > READ_BYTES_MAX {
            self.entries_per_read = self.entries_that_fit(position).await?;
        }

        let mut command = redis::cmd("XREAD");
        command.arg("COUNT").arg(self.entries_per_read);
        command.arg("BLOCK").arg(millis(self.shared.settings.poll));
        command.arg("STREAMS").arg(self.keys.stream());
        command.arg(format!("{}-0", position.revision.0));
        let sent = Instant::now();
        let entries = stream::entries(self.link.command(&command).await?)?;

        let found_nothing = entries.is_empty();
        if found_nothing && position.revision < self.polled_revision {
            // A checkpoint has trimmed the missing entries, and no later entry shows the gap.
            return Ok(Some(ReadStopReason::Gap));
        }
        let reached_end = entries.len() < self.entries_per_read;
        if reached_end && let Some(last) = entries.last() {
            self.confirm(last.revision, sent);
        }

        if let Some(mean_bytes) = entries
            .iter()
            .map(batch_bytes)
            .sum::<usize>()
            .checked_div(entries.len())
        {
            self.entries_per_read =
                next_read_size(self.entries_per_read, mean_bytes, sent.elapsed());
        }
        if let Some(ended) = self.apply(entries).await {
            return Ok(Some(ended));
        }
        let has_begun_serving = self.serve_if_ready(opened);

        if found_nothing || has_begun_serving || self.polled_at.elapsed() > POLL_EVERY {
            return self.poll_revision().await;
        }
        self.record_reply(sent, reached_end);
        Ok(None)
    }

    /// The size of a read follows from the entries before it. After small ones, a backlog of large
    /// entries would arrive in one reply, and take more memory than the process has ever needed.
    async fn entries_that_fit(
        &self,
        position: &ReplicaAtStreamPosition,
    ) -> Result<usize, LinkError> {
        let mut invocation = FIT_READ.prepare_invoke();
        invocation.key(self.keys.stream());
        invocation.arg(position.revision.0).arg(position.total);
        invocation.arg(self.entries_per_read).arg(READ_BYTES_MAX);

        let entries = self.link.script(&mut invocation).await?.number()?;
        Ok(usize::try_from(entries).unwrap_or(1))
    }

    /// Starts serving a loaded state once it has reached the revision at opening. Returns whether it
    /// has done so now.
    fn serve_if_ready(&mut self, opened: &HistoryMetadataAtOpen) -> bool {
        let Some(position) = &mut self.position else {
            return false;
        };
        position.must_reach(opened.revision);

        let status = &self.shared.status;
        let settings = &self.shared.settings.state;
        let known = status.borrow().watched.clone();
        let Some(watched) = position.serve_if_ready(known, &opened.epoch, settings) else {
            return false;
        };
        status.send_modify(|status| status.watched = Some(watched));
        true
    }

    /// Applies the entries of one read.
    async fn apply(&mut self, entries: Vec<StreamEntry>) -> Option<ReadStopReason> {
        let Some(mut position) = self.position.take() else {
            return Some(ReadStopReason::Gap);
        };
        let bytes: usize = entries.iter().map(batch_bytes).sum();
        let count = entries.len();

        let apply = move || {
            let ended = apply_entries(&mut position, &entries);
            (ended, position)
        };
        let applied = if bytes <= INLINE_BYTES_MAX {
            Ok(apply())
        } else {
            tokio::task::spawn_blocking(apply).await
        };
        let Ok((ended, position)) = applied else {
            return Some(ReadStopReason::Gap);
        };
        let position = self.position.insert(position);
        if ended.is_some() {
            return ended;
        }

        if count > 0 {
            self.shared.metrics.followed_batches.inc_by(count as u64);
            set(&self.shared.metrics.revision, position.revision.0);
        }
        None
    }

    /// Asks Redis for its revision, and starts a checkpoint if one is due.
    async fn poll_revision(&mut self) -> Result<Option<ReadStopReason>, LinkError> {
        self.polled_at = Instant::now();
        let mut invocation = POLL.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.probe());
        let sent = Instant::now();
        let Some(reply) = PollReply::read(self.link.script(&mut invocation).await?)? else {
            return Ok(Some(ReadStopReason::OpenAgain));
        };

        self.polled_revision = reply.revision;
        self.polled_total = reply.total;
        self.shared
            .metrics
            .stream(reply.total, reply.checkpoint_total);
        let server = self.link.server().await?;
        let reason = self.why_unwritable(&reply.refusal, &server);
        self.shared
            .status
            .send_modify(|status| status.unwritable = reason);

        let is_full = reply.refusal.starts_with("OOM");
        if is_full {
            make_room(&self.link, &self.keys).await?;
        }

        let Some(position) = &self.position else {
            return Ok(Some(ReadStopReason::Gap));
        };
        if reply.revision < position.revision {
            return Ok(Some(ReadStopReason::OpenAgain));
        }

        if let Some(watched) = position.served()
            && let Some(epoch) = &position.epoch
        {
            if differs(watched, reply.reference_revision, reply.reference_hash) {
                report_divergence("the store on Redis", reply.reference_revision);
                return Ok(Some(ReadStopReason::Gap));
            }

            let settings = &self.shared.settings.checkpoint;
            let limits =
                UncheckpointedByteLimits::new(settings, server.maxmemory(), reply.checkpoint_bytes);
            // Only the checkpoint of a configured state ends a request.
            let is_requested = reply.is_requested && watched.configuration().is_some();
            self.checkpointer.start_if_due(
                watched,
                epoch,
                position.total,
                reply.checkpoint_total,
                limits,
                is_requested || is_full,
            );
        }

        let up_to_date = reply.revision == position.revision && position.served().is_some();
        self.confirm(reply.revision, sent);
        self.record_reply(sent, up_to_date);
        Ok(None)
    }

    /// Redis had nothing beyond `revision` at `sent`. A server that takes no events proves nothing,
    /// because they may go to another.
    fn confirm(&self, revision: Revision, sent: Instant) {
        let is_writable = self.shared.status.borrow().unwritable.is_none();
        let served = self
            .position
            .as_ref()
            .and_then(ReplicaAtStreamPosition::served);
        if is_writable && let Some(watched) = served {
            watched.confirm(revision, sent.elapsed());
        }
    }

    /// Why events do not reach this server, or may go to another. `refusal` is its answer to a write.
    fn why_unwritable(&mut self, refusal: &str, server: &ServerInfo) -> Option<String> {
        if !refusal.is_empty() {
            return Some(format!("Redis rejects writes: {refusal}"));
        }

        let replicas = server.replicas?;
        if server.identity != self.replicas_max_server {
            self.replicas_max = 0;
            self.replicas_max_server.clone_from(&server.identity);
        }
        self.replicas_max = self.replicas_max.max(replicas);

        let wanted = self.shared.settings.replicas_min;
        if replicas < wanted {
            return Some(format!(
                "Redis has {replicas} of the {wanted} replicas that appends wait for (replicas_min)"
            ));
        }

        // A failover takes a replica away. Without that, silent Sentinels do no harm.
        if replicas < self.replicas_max && self.shared.master.is_unconfirmed() {
            let reason = "Redis's master has lost a replica, and no majority of the Sentinels \
                          confirms that it is still the master";
            return Some(reason.to_owned());
        }
        None
    }

    /// Records a reply to a request made at `sent`. `up_to_date` says that the reply showed nothing
    /// missing.
    fn record_reply(&self, sent: Instant, up_to_date: bool) {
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
            // Alerts compare this gauge with the system clock.
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            let seconds = now.saturating_sub(sent.elapsed()).as_secs_f64();
            self.shared.metrics.confirmed_seconds.set(seconds);
        }
    }
}

/// Whether the state had another hash at the checkpoint's revision. The checkpoint is the
/// reference, because every process that starts loads it.
fn differs(watched: &WatchedState, revision: Revision, hash: u64) -> bool {
    let own = watched.position().fingerprint;
    let reference = Position {
        revision,
        fingerprint: own.map(|own| Fingerprint { hash, ..own }),
    };
    watched.agrees_with(reference) == Some(false)
}

/// How many entries to ask for, after a read that asked for `entries` has taken `time`.
fn next_read_size(entries: usize, mean_bytes: usize, time: Duration) -> usize {
    let by_time = if time > READ_TIME {
        entries / 2
    } else {
        entries * 2
    };
    by_time
        .min(READ_BYTES / mean_bytes.max(1))
        .clamp(1, READ_ENTRIES_MAX)
}

fn batch_bytes(entry: &StreamEntry) -> usize {
    match entry.payload {
        EntryPayload::Batch { bytes, .. } => bytes,
        EntryPayload::Epoch { .. } => 0,
    }
}

fn apply_entries(
    position: &mut ReplicaAtStreamPosition,
    entries: &[StreamEntry],
) -> Option<ReadStopReason> {
    for entry in entries {
        match position.take(entry) {
            Ok(EntryContinuity::Taken) => {}
            Ok(EntryContinuity::Gap) => {
                tracing::info!(
                    at = position.revision.0,
                    found = entry.revision.0,
                    "the stream does not go on from here; loading"
                );
                return Some(ReadStopReason::Gap);
            }
            // The state is closed only when the store is.
            Err(_) => return Some(ReadStopReason::OpenAgain),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_read_size_is_limited_by_bandwidth() {
        let entry_bytes = 32 << 10;
        let largest_read = |bytes_per_second: usize| {
            let sizes = std::iter::successors(Some(1), |&entries| {
                let seconds = (entries * entry_bytes) as f64 / bytes_per_second as f64;
                Some(next_read_size(
                    entries,
                    entry_bytes,
                    Duration::from_secs_f64(seconds),
                ))
            });
            sizes.take(20).max().unwrap() * entry_bytes
        };

        assert_eq!(largest_read(100 << 20), READ_BYTES);
        assert_eq!(largest_read(200 << 10), 256 << 10);
    }
}
