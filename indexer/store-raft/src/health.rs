//! A Raft node's health: whether its store is initialized, how current its state is, whether it
//! accepts appends, and why it has stopped.

use std::time::Duration;

use indexer_store::{FreshnessConfirmations, WITH_TLS};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::{ClusterId, TypeConfig};

/// Shared by all parts of a node. The lock is never held across an await.
#[derive(Debug)]
pub(crate) struct NodeHealth {
    started: Instant,
    state: Mutex<HealthState>,
    ended: watch::Sender<Option<NodeStopReason>>,
}

#[derive(Debug, Default)]
struct HealthState {
    /// `None` before the history has begun on this node.
    cluster: Option<ClusterId>,
    /// The last log index in the state.
    applied: Option<u64>,
    /// The last index that is known to be committed.
    committed: Option<u64>,
    /// The log indexes that confirmed leaders had committed, and when.
    confirmations: FreshnessConfirmations<Option<u64>, Instant>,
    /// When a leader was last heard, or confirmed by its quorum if it is this node.
    leader_heard_at: Option<Instant>,
    /// When a leader or candidate last said that it waits for its disk.
    keep_alive_at: Option<Instant>,
    /// When a quorum last confirmed a leader, as far as this node has heard.
    majority_at: Option<Instant>,
    /// While this node leads: when a quorum last confirmed it.
    quorum_at: Option<Instant>,
    leading_since: Option<Instant>,
    /// When this node last had the lease that a leader needs for writes.
    leased_at: Option<Instant>,
    removed: bool,
    /// Whether the state differs from the leader's.
    diverged: bool,
    /// Why this node's store yields to another store.
    other_store: Option<String>,
    /// The number of active pauses of appends. A draining node never ends its pause.
    pauses: u32,
    /// During a leadership transfer: the address of the next leader.
    successor: Option<String>,
}

#[derive(Debug)]
struct NodeStopReason {
    reason: String,
    /// Whether the node ended by a failure rather than a shutdown.
    failed: bool,
}

/// The instant `age` ago; now if that is not representable.
fn ago(age: Duration) -> Instant {
    let now = Instant::now();
    now.checked_sub(age).unwrap_or(now)
}

impl NodeHealth {
    pub(crate) fn new(cluster: Option<ClusterId>, applied: Option<u64>) -> Self {
        let state = HealthState {
            cluster,
            applied,
            ..HealthState::default()
        };
        Self {
            started: Instant::now(),
            state: Mutex::new(state),
            ended: watch::Sender::new(None),
        }
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.state.lock().cluster
    }

    pub(crate) fn begin_history(&self, cluster: ClusterId) {
        self.state.lock().cluster = Some(cluster);
    }

    /// The state now has everything up to `index`.
    pub(crate) fn applied_to(&self, index: u64) {
        let mut state = self.state.lock();
        state.applied = Some(index);
        state.confirmations.applied_to(Some(index));
    }

    pub(crate) fn applied(&self) -> Option<u64> {
        self.state.lock().applied
    }

    pub(crate) fn committed(&self) -> Option<u64> {
        let state = self.state.lock();
        state.committed.max(state.applied)
    }

    /// Records a leader's message. `quorum_age` is the time since a quorum last confirmed that
    /// leader, if one has.
    pub(crate) fn hear_leader(&self, quorum_age: Option<Duration>) {
        self.state.lock().leader_heard_at = Some(Instant::now());
        if let Some(age) = quorum_age {
            self.hear_majority(age);
        }
    }

    pub(crate) fn leader_heard_at(&self) -> Option<Instant> {
        self.state.lock().leader_heard_at
    }

    pub(crate) fn hear_keep_alive(&self) {
        self.state.lock().keep_alive_at = Some(Instant::now());
    }

    pub(crate) fn keep_alive_at(&self) -> Option<Instant> {
        self.state.lock().keep_alive_at
    }

    /// Whether no leader was heard for longer than `limit`, or none since the start.
    pub(crate) fn leader_silent_for(&self, limit: Duration) -> bool {
        self.leader_heard_at()
            .is_none_or(|heard_at| heard_at.elapsed() > limit)
    }

    /// Records that a quorum confirmed a leader `quorum_age` ago.
    pub(crate) fn hear_majority(&self, quorum_age: Duration) {
        let confirmed_at = Instant::now().checked_sub(quorum_age);
        let mut state = self.state.lock();
        state.majority_at = state.majority_at.max(confirmed_at);
    }

    /// The time since a majority was last known to answer, if it exceeds `limit`.
    pub(crate) fn majority_lost(&self, limit: Duration) -> Option<Duration> {
        let last = self.state.lock().majority_at;
        let silent = last.unwrap_or(self.started).elapsed();
        (silent > limit).then_some(silent)
    }

    /// Records the time since a quorum confirmed this node as leader; `None` if it does not lead.
    pub(crate) fn set_leading(&self, quorum_age: Option<Duration>, lease: Duration) {
        let now = Instant::now();
        let confirmed_at = quorum_age.and_then(|age| now.checked_sub(age));

        let mut state = self.state.lock();
        state.quorum_at = confirmed_at;
        if quorum_age.is_some_and(|age| age < lease) {
            state.leased_at = Some(now);
        }
        if confirmed_at.is_some() {
            state.leading_since.get_or_insert(now);
        } else {
            state.leading_since = None;
        }
        state.leader_heard_at = state.leader_heard_at.max(confirmed_at);
        state.majority_at = state.majority_at.max(confirmed_at);
    }

    pub(crate) fn leading_for(&self) -> Option<Duration> {
        let since = self.state.lock().leading_since?;
        Some(since.elapsed())
    }

    /// For how long this node has led without a lease.
    pub(crate) fn lease_expired_for(&self) -> Option<Duration> {
        let state = self.state.lock();
        let since = state.leading_since?;
        Some(
            state
                .leased_at
                .map_or(since, |leased_at| leased_at.max(since))
                .elapsed(),
        )
    }

    /// Milliseconds since a quorum confirmed this node as leader.
    pub(crate) fn quorum_age_ms(&self) -> Option<u64> {
        let confirmed_at = self.state.lock().quorum_at?;
        Some(millis(confirmed_at.elapsed()))
    }

    /// What a leader's message proves: a log index, and a time until which nothing beyond it was
    /// committed. Call it before [`hear_leader`](Self::hear_leader).
    pub(crate) fn commit_proven_by(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        quorum_age: Option<Duration>,
    ) -> Option<(u64, Instant)> {
        // A new leader knows what is committed only when it has committed an entry of its own.
        let commit = request.leader_commit?;
        if commit.leader_id.term != request.vote.leader_id.term {
            return None;
        }

        // The message may have waited since the one before it, as it does while this node is frozen.
        let sent_after = self.leader_heard_at()?;
        Some((commit.index, ago(quorum_age?).min(sent_after)))
    }

    /// Records that a leader, which a quorum confirmed `age` ago, had committed everything up to
    /// `committed`.
    pub(crate) fn confirm_committed(&self, committed: Option<u64>, age: Duration) {
        let mut state = self.state.lock();
        state.committed = state.committed.max(committed);
        let applied = state.applied;
        state.confirmations.add(committed, ago(age), applied);
    }

    /// The time since the state was last known to be complete; `None` if it has not been since the
    /// start.
    pub(crate) fn caught_up_age(&self) -> Option<Duration> {
        let last = self.state.lock().confirmations.caught_up_at()?;
        Some(last.elapsed())
    }

    pub(crate) fn removed(&self) -> bool {
        self.state.lock().removed
    }

    /// Returns the previous value.
    pub(crate) fn set_removed(&self, removed: bool) -> bool {
        std::mem::replace(&mut self.state.lock().removed, removed)
    }

    pub(crate) fn diverged(&self) -> bool {
        self.state.lock().diverged
    }

    /// Returns the previous value.
    pub(crate) fn set_diverged(&self, diverged: bool) -> bool {
        std::mem::replace(&mut self.state.lock().diverged, diverged)
    }

    /// Why this node's store serves neither readers nor writers, if it yields to another store.
    pub(crate) fn other_store(&self) -> Option<String> {
        self.state.lock().other_store.clone()
    }

    pub(crate) fn set_other_store(&self, reason: Option<String>) {
        self.state.lock().other_store = reason;
    }

    /// Refuses appends until [`resume_appends`](Self::resume_appends) is called as often.
    pub(crate) fn pause_appends(&self) {
        self.state.lock().pauses += 1;
    }

    pub(crate) fn resume_appends(&self) {
        self.state.lock().pauses -= 1;
    }

    pub(crate) fn appends_paused(&self) -> bool {
        self.state.lock().pauses > 0
    }

    pub(crate) fn successor(&self) -> Option<String> {
        self.state.lock().successor.clone()
    }

    pub(crate) fn set_successor(&self, address: Option<String>) {
        self.state.lock().successor = address;
    }

    /// Marks the node as ended. Only the first reason is kept; returns whether this is the first.
    pub(crate) fn end(&self, reason: &str, failed: bool) -> bool {
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            if first {
                let reason = reason.to_owned();
                *ended = Some(NodeStopReason { reason, failed });
            }
            first
        })
    }

    pub(crate) fn ended(&self) -> Option<String> {
        let ended = self.ended.borrow();
        ended.as_ref().map(|ended| ended.reason.clone())
    }

    /// Waits until the node fails, and returns the reason.
    pub(crate) async fn failure(&self) -> String {
        let mut ended = self.ended.subscribe();
        let failed =
            |ended: &Option<NodeStopReason>| ended.as_ref().is_some_and(|ended| ended.failed);
        // The sender lives as long as `self`, so waiting cannot fail.
        let _ = ended.wait_for(failed).await;
        self.ended().unwrap_or_default()
    }

    /// Why readers should go to another node; `None` if they are served here.
    pub(crate) fn unready(&self, contact_max: Duration) -> Option<String> {
        if let Some(reason) = self.ended() {
            return Some(reason);
        }

        let state = self.state.lock();
        if state.removed {
            return Some(format!(
                "this node was removed from the cluster; stop it, or add it again with `kvatlas store \
                 join --node ID=HOST:PORT --at NODE` {WITH_TLS}"
            ));
        }
        if let Some(reason) = &state.other_store {
            return Some(reason.clone());
        }
        if state.diverged {
            return Some("this node's state differs from the leader's, and is replaced".into());
        }
        if state.cluster.is_none() {
            return Some("this node belongs to no store yet".into());
        }

        let Some(last) = state.confirmations.caught_up_at() else {
            return Some("this node has not caught up since it started".into());
        };
        let age = last.elapsed();
        (age > contact_max).then(|| {
            format!(
                "this node has not been up to date for {} ms",
                age.as_millis()
            )
        })
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The error text for a lost majority, with advice.
pub(crate) fn majority_lost(silent: Duration) -> String {
    format!(
        "no majority of the store's nodes has answered for {} s, so nothing is appended; \
         `kvatlas doctor` says whether the others are down, slow or at other addresses",
        silent.as_secs()
    )
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::types::{LeaderId, LogId, Vote};

    const MAX: Duration = Duration::from_secs(60);

    fn caught_up_to_ten() -> NodeHealth {
        NodeHealth::new(Some(ClusterId(1)), Some(10))
    }

    #[test]
    fn node_is_ready_once_it_applies_the_leaders_commit_index() {
        let health = caught_up_to_ten();
        assert!(health.unready(MAX).is_some(), "nothing was confirmed yet");
        health.confirm_committed(Some(12), Duration::ZERO);
        assert!(health.caught_up_age().is_none(), "it lacks two entries");
        health.applied_to(11);
        assert!(health.caught_up_age().is_none(), "it lacks one entry");
        health.applied_to(12);
        assert_eq!(health.unready(MAX), None);
    }

    #[test]
    fn freshness_dates_from_the_quorum_not_from_the_message() {
        let health = caught_up_to_ten();
        let hour = Duration::from_secs(3600);
        health.confirm_committed(Some(10), hour);
        assert!(health.caught_up_age() >= Some(hour));
        assert!(health.unready(MAX).is_some());
        health.confirm_committed(Some(10), Duration::ZERO);
        health.confirm_committed(Some(10), hour);
        assert_eq!(health.unready(MAX), None, "an older message made it older");
    }

    #[tokio::test(start_paused = true)]
    async fn age_of_a_node_with_a_steady_lag_is_that_lag() {
        let health = caught_up_to_ten();

        for committed in 11..30 {
            tokio::time::advance(Duration::from_secs(1)).await;
            health.confirm_committed(Some(committed), Duration::ZERO);
            if committed >= 14 {
                health.applied_to(committed - 3);
                assert_eq!(health.caught_up_age(), Some(Duration::from_secs(3)));
            }
        }
    }

    /// A heartbeat of the leader of term 3, whose newest committed entry is of `term`.
    fn heartbeat_with_commit_of(term: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(LogId::new(LeaderId::new(term, 1), 10)),
        }
    }

    #[test]
    fn freshness_needs_a_commit_in_the_leaders_own_term() {
        let health = caught_up_to_ten();
        health.hear_leader(None);

        let proven =
            |term| health.commit_proven_by(&heartbeat_with_commit_of(term), Some(Duration::ZERO));

        assert!(proven(2).is_none());
        assert!(proven(3).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn freshness_after_leader_silence_dates_from_previous_contact() {
        let health = caught_up_to_ten();
        let before = Instant::now();
        health.hear_leader(None);
        tokio::time::advance(Duration::from_secs(4)).await;

        let proven = health.commit_proven_by(&heartbeat_with_commit_of(3), Some(Duration::ZERO));

        assert_eq!(proven, Some((10, before)));
    }

    #[test]
    fn a_majority_is_lost_when_no_confirmed_leader_is_heard() {
        let health = caught_up_to_ten();
        assert_eq!(health.majority_lost(MAX), None, "it has only started");
        health.hear_majority(MAX * 2);
        assert!(health.majority_lost(MAX).is_some());
        health.hear_majority(Duration::ZERO);
        health.hear_majority(MAX * 2);
        assert_eq!(health.majority_lost(MAX), None, "an older message counts");
    }

    #[test]
    fn appends_are_paused_until_the_last_pause_ends() {
        let health = caught_up_to_ten();
        health.pause_appends();
        health.pause_appends();
        health.resume_appends();
        assert!(health.appends_paused(), "the other still pauses them");
        health.resume_appends();
        assert!(!health.appends_paused());
    }

    #[test]
    fn health_keeps_the_first_shutdown_reason() {
        let health = caught_up_to_ten();
        health.end("shut down", false);
        health.end("the disk failed", true);
        assert_eq!(health.ended().as_deref(), Some("shut down"));
        assert!(health.failure().now_or_never().is_none());
    }
}
