//! Commits one group optimistically: read headers, check the order, commit, and retry on a conflict.

mod headers;
mod order_check;
mod resend_buffer;

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indexer_state::StateLimits;
use indexer_store::{AppendError, Appended, Backoff};
use proto_model::{Batch, Endpoint, HistoryId, Outcome, Revision, Rules};
use redis::{Script, Value};
use tokio::time::Instant;

use self::headers::{EndpointHeaderUpdate, EndpointPublisherHeaders, PublisherHeaderCache};
use self::order_check::{BatchOrderChecker, endpoints};
use self::resend_buffer::ResendBuffer;
use crate::budget::UncheckpointedByteLimits;
use crate::connection::COMMAND_TIMEOUT;
use crate::epoch::{HistoryMetadataAtOpen, open, previous_end};
use crate::error::LinkError;
use crate::follow::StreamFollower;
use crate::link::{HashFields, MasterLink, ScriptReply, flat_pairs, millis};
use crate::memory::make_room;
use crate::metrics::RedisMetrics;
use crate::negotiation::rules_in_force;
use crate::settings::RedisSettings;
use crate::stored::{RedisKeyNames, encode_batch};

/// Most batches committed together.
pub(crate) const GROUP_BATCHES: usize = 64;

/// Bytes after which no further batch joins a group.
pub(crate) const GROUP_BYTES: usize = 4 << 20;

/// Delays between attempts. The jitter keeps two writers from colliding in lockstep.
const CONFLICT: Backoff = Backoff {
    min: Duration::from_millis(1),
    max: Duration::from_millis(16),
};

/// Conflicts after which the next attempt follows at once.
const CONFLICTS_WITHOUT_DELAY: u32 = 3;

/// Most attempts per group. Every conflict means that another writer made progress, so this limit
/// is rarely approached.
const TRIES_MAX: u32 = 64;

/// How often a store of an older format is asked whether it has switched.
const RULES_INTERVAL: Duration = Duration::from_secs(1);

/// How long a writer leaves an overdue checkpoint to the scorers. One burst can fill a small Redis's
/// stream between two of their polls.
const OVERDUE_PATIENCE: Duration = Duration::from_secs(3);

pub(crate) struct EncodedBatch {
    pub(crate) batch: Batch,
    /// What is stored if all of the batch is new.
    pub(crate) payload: Vec<u8>,
}

/// Commits groups, one at a time.
pub(crate) struct GroupCommitter {
    pub(crate) settings: Arc<RedisSettings>,
    keys: RedisKeyNames,
    link: MasterLink,
    follower: StreamFollower,
    pub(crate) metrics: RedisMetrics,
    headers: PublisherHeaderCache,
    /// The rules that batches are checked against. Within an epoch they never go back.
    rules: Rules,
    read_rules_at: Instant,
    resend_buffer: ResendBuffer,
    /// Set from the sign of another epoch until it is opened, which may take more than one append.
    must_reopen: bool,
    /// The identity of the epoch's server.
    server: String,
    epoch: String,
    publishers: u64,
    origin: Revision,
    /// The size of the active checkpoint, as last seen.
    checkpoint_bytes: u64,
    /// Since when the next checkpoint has been overdue.
    overdue_since: Option<Instant>,
}

/// What the script is to do for a group, and the outcomes for its writers.
struct CommitPlan {
    writes: Vec<EndpointHeaderUpdate>,
    /// Publishers added, less those removed.
    added: i64,
    /// Per batch, the reduced payload to store; `None` to store the batch's own.
    payloads: Vec<Option<Vec<u8>>>,
    outcomes: Vec<Vec<Outcome>>,
}

impl GroupCommitter {
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        opened: HistoryMetadataAtOpen,
        link: MasterLink,
        follower: StreamFollower,
        metrics: RedisMetrics,
    ) -> Self {
        Self {
            keys: RedisKeyNames::new(&settings.prefix),
            settings,
            link,
            follower,
            metrics,
            headers: PublisherHeaderCache::default(),
            rules: Rules::FIRST,
            read_rules_at: Instant::now(),
            resend_buffer: ResendBuffer::default(),
            must_reopen: false,
            server: opened.server,
            epoch: opened.epoch,
            publishers: opened.publishers,
            origin: opened.origin,
            checkpoint_bytes: opened.checkpoint.bytes,
            overdue_since: None,
        }
    }

    /// Whether this writer keeps batches that it would append again if Redis lost them.
    pub(crate) fn has_batches_to_guard(&self) -> bool {
        !self.resend_buffer.is_empty()
    }

    /// Commits the batches that Redis has lost, and then `group`, which may be empty.
    pub(crate) async fn commit_before(
        &mut self,
        deadline: Instant,
        group: &[&EncodedBatch],
    ) -> Result<Vec<Appended>, AppendError> {
        self.headers.clear_if_due();

        let committed = tokio::time::timeout_at(deadline, self.commit(group)).await;
        committed.unwrap_or_else(|_| {
            self.link.disconnect();
            let reason = "Redis did not answer in time".to_owned();
            Err(AppendError::Unavailable { reason })
        })
    }

    async fn commit(&mut self, group: &[&EncodedBatch]) -> Result<Vec<Appended>, AppendError> {
        // An empty group runs no script that would notice another server.
        if group.is_empty() && self.link.server().await?.identity != self.server {
            self.must_reopen = true;
        }

        let mut conflicts = 0;
        while conflicts < TRIES_MAX {
            if self.must_reopen {
                self.reopen().await?;
            }

            if self.resend_buffer.has_lost() {
                let lost = self.resend_buffer.next_lost()?;
                let lost: Vec<_> = lost.iter().collect();
                if self.try_commit(&lost).await?.is_some() {
                    self.resend_buffer.restored(lost.len());
                    continue;
                }
            } else if group.is_empty() {
                return Ok(Vec::new());
            } else if let Some(appended) = self.try_commit(group).await? {
                return Ok(appended);
            }

            conflicts += 1;
            self.metrics.conflicts.inc();
            if conflicts > CONFLICTS_WITHOUT_DELAY {
                tokio::time::sleep(CONFLICT.delay(conflicts - CONFLICTS_WITHOUT_DELAY)).await;
            }
        }

        Err(AppendError::Unavailable {
            reason: format!("other writers were faster {TRIES_MAX} times"),
        })
    }

    /// Reopens the history, and drops the cached headers, which may be outdated.
    async fn reopen(&mut self) -> Result<(), LinkError> {
        self.headers.clear();
        self.rules = Rules::FIRST;
        self.read_rules_at = Instant::now();
        let opened = open(&self.link, &self.keys, Revision(0)).await?;
        self.metrics.opened(&opened);

        if opened.epoch != self.epoch {
            self.find_lost_batches(&opened.epoch).await?;
        }

        self.epoch = opened.epoch;
        self.server = opened.server;
        self.publishers = opened.publishers;
        self.origin = opened.origin;
        self.must_reopen = false;
        Ok(())
    }

    /// Queues the batches that were acknowledged after the end of the epoch before `new_epoch`.
    async fn find_lost_batches(&mut self, new_epoch: &str) -> Result<(), LinkError> {
        let Some(end) = previous_end(&self.link, &self.keys, new_epoch).await? else {
            self.resend_buffer = ResendBuffer::default();
            return Ok(());
        };

        let batches = self.resend_buffer.lose_after(end);
        if batches > 0 {
            tracing::warn!(
                batches,
                "Redis lost acknowledged batches; appending them again"
            );
        }
        Ok(())
    }

    /// One attempt; `None` after a conflict.
    async fn try_commit(
        &mut self,
        group: &[&EncodedBatch],
    ) -> Result<Option<Vec<Appended>>, AppendError> {
        if self.rules < Rules::NEWEST && Instant::now() >= self.read_rules_at {
            self.rules = rules_in_force(&self.link, &self.keys).await?;
            self.read_rules_at = Instant::now() + RULES_INTERVAL;
        }
        self.read_headers(group).await?;
        let plan = self.plan_commit(group)?;

        let maxmemory = self.link.server().await?.maxmemory();
        let most = self.stream_limits(maxmemory).most;
        let reply = append(self, &plan, group, most).await;
        if let Err(LinkError::OutOfMemory(_)) = reply {
            // A batch takes memory while Redis reads it, so Redis may be full only for its writers.
            self.note_overdue();
            make_room(&self.link, &self.keys).await?;
        }

        match reply? {
            AppendReply::Done(done) => {
                self.observe_stream(done.stream, maxmemory);
                self.acknowledge_by_replicas().await?;
                return Ok(Some(self.record_commit(plan, group, &done)));
            }
            AppendReply::AnotherEpoch => self.must_reopen = true,
            AppendReply::Stale(stale) => self.refresh_headers(plan, stale)?,
            AppendReply::Full { publishers } => self.publishers = publishers,
            AppendReply::Capped(stream) => {
                self.observe_stream(stream, maxmemory);
                make_room(&self.link, &self.keys).await?;
                return Err(capped(stream.grown(), most));
            }
        }
        Ok(None)
    }

    fn stream_limits(&self, maxmemory: Option<u64>) -> UncheckpointedByteLimits {
        UncheckpointedByteLimits::new(&self.settings.checkpoint, maxmemory, self.checkpoint_bytes)
    }

    fn observe_stream(&mut self, stream: StreamSize, maxmemory: Option<u64>) {
        self.checkpoint_bytes = stream.checkpoint_bytes;
        self.metrics.stream(stream.total, stream.checkpoint_total);

        if stream.grown() > self.stream_limits(maxmemory).overdue() {
            self.note_overdue();
        } else {
            self.overdue_since = None;
        }
    }

    /// Makes this process write checkpoints if the next one stays overdue.
    fn note_overdue(&mut self) {
        let since = self.overdue_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= OVERDUE_PATIENCE {
            self.follower.start_for_checkpoints();
        }
    }

    async fn read_headers(&mut self, group: &[&EncodedBatch]) -> Result<(), LinkError> {
        let missing: BTreeSet<&Endpoint> = group
            .iter()
            .flat_map(|encoded| endpoints(&encoded.batch))
            .filter(|endpoint| !self.headers.knows(endpoint))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }

        let mut commands = redis::pipe();
        for endpoint in &missing {
            commands.hgetall(self.keys.headers(endpoint));
        }
        let found: Vec<HashFields> = self.link.commands(&commands).await?;

        for (endpoint, fields) in missing.into_iter().zip(found) {
            let headers = EndpointPublisherHeaders::read(fields)?;
            self.headers.put(endpoint.clone(), headers);
        }
        Ok(())
    }

    fn plan_commit(&self, group: &[&EncodedBatch]) -> Result<CommitPlan, LinkError> {
        let limits = StateLimits {
            rules: self.rules,
            ..self.settings.state.limits.clone()
        };
        let mut checker = BatchOrderChecker::new(&self.headers, &limits, self.publishers);

        let mut payloads = Vec::new();
        let mut outcomes = Vec::new();
        for encoded in group {
            let checked = checker.batch(&encoded.batch)?;
            outcomes.push(checked.outcomes);
            payloads.push(checked.to_store.as_ref().map(encode_batch).transpose()?);
        }

        let writes = checker.writes()?;
        let mut added = 0;
        for write in &writes {
            if let Some(before) = self.headers.get(&write.endpoint) {
                added += write.added(before);
            }
        }

        Ok(CommitPlan {
            added,
            writes,
            payloads,
            outcomes,
        })
    }

    /// Replaces outdated headers in the cache by those that the script returned.
    fn refresh_headers(
        &mut self,
        plan: CommitPlan,
        stale: Vec<(usize, Value)>,
    ) -> Result<(), LinkError> {
        for (index, fields) in stale {
            let write = plan.writes.get(index).ok_or(LinkError::Malformed {
                what: "the number of an endpoint",
            })?;
            let headers = EndpointPublisherHeaders::read(flat_pairs(fields)?)?;
            self.headers.put(write.endpoint.clone(), headers);
        }
        Ok(())
    }

    /// Waits until enough replicas have what was just written.
    async fn acknowledge_by_replicas(&self) -> Result<(), AppendError> {
        let wanted = self.settings.replicas_min;
        if wanted == 0 {
            return Ok(());
        }

        // The answer must arrive within the command's own timeout.
        let mut wait = redis::cmd("WAIT");
        wait.arg(wanted).arg(millis(COMMAND_TIMEOUT / 2));
        let have: u32 = self.link.command(&wait).await?;

        if have >= wanted {
            return Ok(());
        }
        let reason = format!("{have} of {wanted} replicas (replicas_min) have the commit");
        Err(AppendError::Unavailable { reason })
    }

    /// Updates this writer's view of Redis after a commit, and returns each batch's result.
    fn record_commit(
        &mut self,
        plan: CommitPlan,
        group: &[&EncodedBatch],
        done: &CommitReceipt,
    ) -> Vec<Appended> {
        self.publishers = done.publishers;

        let version = done.revision.to_string();
        for write in plan.writes {
            let (endpoint, headers) = write.committed(&version);
            self.headers.put(endpoint, headers);
        }

        let first_revision = done.revision + 1 - plan.outcomes.len() as u64;
        let mut appended = Vec::with_capacity(group.len());
        for (index, outcomes) in plan.outcomes.into_iter().enumerate() {
            let revision = Revision(first_revision + index as u64);
            self.resend_buffer.keep(revision, group[index]);
            appended.push(Appended {
                history: Some(HistoryId(self.origin.0)),
                revision,
                outcomes,
                leases: None,
            });
        }
        appended
    }
}

fn capped(bytes: u64, most: u64) -> AppendError {
    AppendError::Unavailable {
        reason: format!(
            "the stream holds {bytes} bytes beyond the last checkpoint, at most {most} are allowed (stream_bytes_max, or what Redis's maxmemory leaves); events wait for the next checkpoint. If this lasts, start a scorer or raise maxmemory"
        ),
    }
}

static APPEND: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/append.lua")));

/// The append script's reply.
enum AppendReply {
    Done(CommitReceipt),
    /// The epoch or the server has changed.
    AnotherEpoch,
    /// Headers have changed since the batches were checked: each endpoint's index in the plan, and
    /// its current headers.
    Stale(Vec<(usize, Value)>),
    /// The new publishers would exceed the limit.
    Full {
        publishers: u64,
    },
    /// The stream holds too much beyond the last checkpoint.
    Capped(StreamSize),
}

struct CommitReceipt {
    /// The last batch's revision.
    revision: u64,
    publishers: u64,
    stream: StreamSize,
}

#[derive(Clone, Copy)]
struct StreamSize {
    /// Bytes of all batches so far.
    total: u64,
    checkpoint_total: u64,
    checkpoint_bytes: u64,
}

impl StreamSize {
    fn read(reply: &mut ScriptReply) -> Result<Self, LinkError> {
        Ok(Self {
            total: reply.number()?,
            checkpoint_total: reply.number()?,
            checkpoint_bytes: reply.number()?,
        })
    }

    fn grown(self) -> u64 {
        self.total.saturating_sub(self.checkpoint_total)
    }
}

async fn append(
    committer: &GroupCommitter,
    plan: &CommitPlan,
    group: &[&EncodedBatch],
    stream_bytes_max: u64,
) -> Result<AppendReply, LinkError> {
    let mut invocation = APPEND.prepare_invoke();
    invocation
        .key(committer.keys.meta())
        .key(committer.keys.stream());
    invocation.arg(committer.epoch.as_str());
    invocation.arg(committer.settings.state.limits.publishers as u64);
    invocation.arg(stream_bytes_max);
    invocation.arg(plan.added);

    for write in &plan.writes {
        invocation.key(committer.keys.headers(&write.endpoint));
        invocation.arg(write.version.as_str());
        invocation.arg(u8::from(write.removed));
        invocation.arg(write.fields.len());
        for (rank, header) in &write.fields {
            invocation.arg(*rank);
            invocation.arg(header.as_deref().unwrap_or_default());
        }
    }

    for (encoded, to_store) in group.iter().zip(&plan.payloads) {
        invocation.arg(to_store.as_deref().unwrap_or(&encoded.payload));
    }

    read_reply(committer.link.script(&mut invocation).await?)
}

fn read_reply(mut reply: ScriptReply) -> Result<AppendReply, LinkError> {
    match reply.text()?.as_str() {
        "done" => Ok(AppendReply::Done(CommitReceipt {
            revision: reply.number()?,
            publishers: reply.number()?,
            stream: StreamSize::read(&mut reply)?,
        })),
        "server" | "epoch" => Ok(AppendReply::AnotherEpoch),
        "full" => Ok(AppendReply::Full {
            publishers: reply.number()?,
        }),
        "capped" => StreamSize::read(&mut reply).map(AppendReply::Capped),
        "stale" => read_stale(reply).map(AppendReply::Stale),
        _ => Err(LinkError::Malformed {
            what: "the response to an append",
        }),
    }
}

fn read_stale(mut reply: ScriptReply) -> Result<Vec<(usize, Value)>, LinkError> {
    let mut stale = Vec::new();
    while let Some(Value::Int(number)) = reply.value() {
        // Lua counts from 1.
        let index = usize::try_from(number - 1).map_err(|_| LinkError::Malformed {
            what: "the number of an endpoint",
        })?;
        stale.push((index, reply.value().unwrap_or_default()));
    }
    Ok(stale)
}
