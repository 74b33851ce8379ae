//! The loop that follows.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indexer_store::Backoff;
use proto_model::Revision;
use redis::Script;
use tokio::time::Instant;

use super::position::{EntryOutcome, StreamPosition};
use super::read::{self, EntryPayload, load};
use super::{Confirmed, FollowerState, StreamFollower};
use crate::checkpoint::Checkpointer;
use crate::epoch::{Opened, open};
use crate::error::LinkError;
use crate::link::Link;
use crate::metrics::set;
use crate::stored::Keys;

static POLL: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../scripts/poll.lua")));

/// Bytes that one read of the stream aims at.
const READ_BYTES: usize = 4 << 20;

/// Most entries of one read.
const READ_ENTRIES_MAX: usize = 512;

/// How often Redis is asked for its revision while entries keep coming.
const ASK: Duration = Duration::from_secs(1);

/// Waits between attempts when Redis is away.
const RETRY: Backoff = Backoff {
    min: Duration::from_millis(50),
    max: Duration::from_secs(1),
};

/// What follows.
pub(super) struct Task {
    shared: Arc<FollowerState>,
    keys: Keys,
    link: Link,
    checkpointer: Checkpointer,
    position: Option<StreamPosition>,
    /// Entries that the next read asks for.
    count: usize,
    asked: Instant,
}

/// Why reading the stream ended.
enum ReadEnd {
    /// The server may be another, or is not where it should be.
    OpenAgain,
    /// What comes next is not what follows.
    Hole,
}

impl Task {
    pub(super) fn new(follower: &StreamFollower) -> Self {
        let shared = Arc::clone(&follower.shared);
        let settings = Arc::clone(&shared.settings);
        Self {
            keys: Keys::new(&settings.prefix),
            link: Link::new(Arc::clone(&settings), settings.poll),
            checkpointer: Checkpointer::new(settings, shared.metrics.clone()),
            position: None,
            count: 1,
            asked: Instant::now(),
            shared,
        }
    }

    pub(super) async fn run(mut self) {
        let closed = self.shared.closed.clone();
        tokio::select! {
            () = Box::pin(self.follow_on()) => {}
            () = closed.cancelled() => {}
        }
        if let Some(history) = self.shared.seen.borrow().history.clone() {
            history.close("the store was shut down");
        }
    }

    /// Follows until it is cancelled, over all losses of Redis.
    async fn follow_on(&mut self) {
        let mut failures = 0_u32;
        loop {
            let before = self.shared.seen.borrow().confirmed;
            match self.follow().await {
                Ok(ReadEnd::OpenAgain) => {}
                Ok(ReadEnd::Hole) => self.position = None,
                Err(error) => {
                    self.link.disconnect();
                    self.shared.metrics.follow_errors.inc();
                    tracing::warn!(%error, "following Redis was interrupted");
                    let trouble = Some(error.to_string().into());
                    self.shared.seen.send_modify(|seen| seen.trouble = trouble);
                }
            }
            let got_on = self.shared.seen.borrow().confirmed != before;
            failures = if got_on {
                1
            } else {
                failures.saturating_add(1)
            };
            tokio::time::sleep(RETRY.delay(failures)).await;
        }
    }

    /// Takes up the history and reads on until that ends.
    async fn follow(&mut self) -> Result<ReadEnd, LinkError> {
        // What was shown must not be followed by anything older.
        let history = self.shared.seen.borrow().history.clone();
        let shown = history.map_or(Revision(0), |history| history.revision());
        let asked = Confirmed::now();
        let opened = open(&self.link, &self.keys, shown).await?;
        self.shared.metrics.opened(&opened);
        if self.position.is_none() {
            let settings = &self.shared.settings;
            let loaded = Box::pin(load(&self.link, &self.keys, &opened, settings)).await?;
            self.shared.metrics.loads.inc();
            let (state, at) = (loaded.state, loaded.revision);
            self.position = Some(StreamPosition::loaded(
                state,
                at,
                loaded.total,
                opened.revision,
            ));
        }
        self.show(&opened);
        // If the position is Redis's own, there is nothing to read.
        let all = self.position.as_ref().map(|position| position.revision) == Some(opened.revision);
        self.heard(asked, all);
        loop {
            if let Some(ended) = self.read(&opened).await? {
                return Ok(ended);
            }
        }
    }

    /// Reads once, and asks Redis for its revision if there was nothing.
    async fn read(&mut self, opened: &Opened) -> Result<Option<ReadEnd>, LinkError> {
        let Some(position) = &self.position else {
            return Ok(Some(ReadEnd::Hole));
        };
        let mut command = redis::cmd("XREAD");
        let block = u64::try_from(self.shared.settings.poll.as_millis()).unwrap_or(u64::MAX);
        command.arg("COUNT").arg(self.count).arg("BLOCK").arg(block);
        command.arg("STREAMS").arg(self.keys.stream());
        command.arg(format!("{}-0", position.revision.0));
        let sent = Confirmed::now();
        let entries = read::entries(self.link.command(&command).await?)?;
        let (found, asked_for) = (entries.len(), self.count);
        if let Some(ended) = self.take(entries) {
            return Ok(Some(ended));
        }
        self.show(opened);
        if found == 0 || self.asked.elapsed() > ASK {
            return self.ask().await;
        }
        self.heard(sent, found < asked_for);
        Ok(None)
    }

    /// Shows what was loaded, once it has come to where Redis stood.
    fn show(&mut self, opened: &Opened) {
        let Some(position) = &mut self.position else {
            return;
        };
        position.must_reach(opened.revision);
        let (seen, settings) = (&self.shared.seen, &self.shared.settings.history);
        let known = seen.borrow().history.clone();
        if let Some(history) = position.show(known, &opened.epoch, settings) {
            seen.send_modify(|seen| seen.history = Some(history));
        }
    }

    /// Takes the entries of one read.
    fn take(&mut self, entries: Vec<read::StreamEntry>) -> Option<ReadEnd> {
        let Some(position) = &mut self.position else {
            return Some(ReadEnd::Hole);
        };
        let (mut bytes, count) = (0, entries.len());
        for entry in entries {
            if let EntryPayload::Batch { bytes: size, .. } = &entry.what {
                bytes += size;
            }
            match position.take(&entry) {
                Ok(EntryOutcome::Taken) => {}
                Ok(EntryOutcome::Hole) => {
                    let (at, found) = (position.revision.0, entry.revision.0);
                    tracing::info!(at, found, "the stream does not go on from here; loading");
                    return Some(ReadEnd::Hole);
                }
                // The history was closed; so is the store.
                Err(_) => return Some(ReadEnd::OpenAgain),
            }
        }
        if let Some(size) = bytes.checked_div(count) {
            self.count = (READ_BYTES / size.max(1)).clamp(1, READ_ENTRIES_MAX);
            self.shared.metrics.followed_batches.inc_by(count as u64);
            set(&self.shared.metrics.revision, position.revision.0);
        }
        None
    }

    /// Asks Redis for its revision, and starts a checkpoint if one is due.
    async fn ask(&mut self) -> Result<Option<ReadEnd>, LinkError> {
        self.asked = Instant::now();
        let mut invocation = POLL.prepare_invoke();
        invocation.key(self.keys.meta());
        let sent = Confirmed::now();
        let mut answer = self.link.script(&mut invocation).await?;
        if answer.text()? != "same" {
            return Ok(Some(ReadEnd::OpenAgain));
        }
        let _epoch = answer.text()?;
        let revision = Revision(answer.number()?);
        let total = answer.number()?;
        let (checkpoint_total, checkpoint_bytes) = (answer.number()?, answer.number()?);
        self.shared.metrics.stream(total, checkpoint_total);
        let Some(position) = &self.position else {
            return Ok(Some(ReadEnd::Hole));
        };
        if revision < position.revision {
            return Ok(Some(ReadEnd::OpenAgain));
        }
        let all = revision == position.revision && position.shown().is_some();
        if let (Some(history), Some(epoch)) = (position.shown(), &position.epoch) {
            let at = (position.total, checkpoint_total, checkpoint_bytes);
            self.checkpointer.consider(history, epoch, at);
        }
        self.heard(sent, all);
        Ok(None)
    }

    /// Redis answered what it was asked at `sent`, and perhaps nothing is missing
    /// as of then.
    fn heard(&self, sent: Confirmed, all: bool) {
        let shown = self
            .position
            .as_ref()
            .is_some_and(|position| position.shown().is_some());
        self.shared.seen.send_modify(|seen| {
            seen.heard = Some(Instant::now());
            seen.trouble = None;
            if all && shown {
                seen.confirmed = Some(sent);
            }
        });
        if all && shown {
            let seconds = sent.at_ms as f64 / 1e3;
            self.shared.metrics.confirmed_seconds.set(seconds);
        }
    }
}
