//! The invariants that hold at every moment of a run. `healing` has those that hold at its end.
//!
//! - No task panics. A node starts, and ends only for a fault of its disk (`fleet` checks these two).
//! - Nothing acknowledged is lost: a state at or after a message's revision has that message.
//! - Acknowledged revisions rise.
//! - Copies are equal: all states at one revision have one image, with its limit and its hash.
//! - One directory at most leads with each vote.

use std::collections::BTreeMap;

use openraft::rt::WatchReceiver;
use proto_model::Revision;
use xxhash_rust::xxh3::Xxh3;

use super::Violation;
use super::fleet::{Fleet, Members};
use super::host::world;
use crate::rpc::wire;
use crate::store::RaftStore;
use crate::types::{DirectoryId, NodeId};

#[derive(Default)]
pub(super) struct Checks {
    /// The newest membership that any node has applied.
    pub(super) committed: Members,
    /// The directories that have applied a membership with themselves in it.
    pub(super) directories: Vec<Option<DirectoryId>>,
    /// The hash of the image at each revision seen.
    images: BTreeMap<Revision, u64>,
    /// The revision at which each machine was last checked.
    checked: BTreeMap<usize, Revision>,
    /// By term and node id, which together are openraft's vote.
    leaders: BTreeMap<(u64, NodeId), DirectoryId>,
    /// The last entry that each machine has purged.
    purged: BTreeMap<usize, u64>,
    ticks: u64,
    /// A node whose state a script has falsified.
    pub(super) corrupted: Option<NodeId>,
}

impl Checks {
    pub(super) fn note_members(&mut self, store: &RaftStore) {
        let applied = store.node.machine.membership();
        let own = Some(store.node.machine.disk.identity());
        let is_member = applied.nodes().any(|(_, node)| Some(node.directory) == own);
        if is_member && !self.directories.contains(&own) {
            self.directories.push(own);
        }
        if applied.log_id() > self.committed.log_id() {
            self.committed = applied;
        }
    }

    fn count_purge(&mut self, index: usize, store: &RaftStore) {
        let metrics = store.node.cluster.raft.data_metrics();
        let purged = metrics.borrow_watched().purged;
        let Some(last) = purged else {
            return;
        };

        let before = self.purged.insert(index, last.index);
        if before != Some(last.index) {
            world().count("log purged");
        }
    }

    fn check_leader(&mut self, store: &RaftStore) -> Result<(), Violation> {
        if !store.leads() {
            return Ok(());
        }

        let status = store.status();
        let directory = store.node.machine.disk.identity();
        let term = status.term;
        let id = status.node_id;
        match self.leaders.insert((term, id), directory) {
            None => world().record("leader", format_args!("node {id}, term {term}")),
            Some(other) if other != directory => {
                return Err(format!("two nodes {id} lead in term {term}"));
            }
            Some(_) => {}
        }
        Ok(())
    }

    pub(super) fn check_state(
        &mut self,
        index: usize,
        store: &RaftStore,
        acknowledged: &[Revision],
    ) -> Result<(), Violation> {
        let revision = store.node.machine.watched.revision();
        if self.checked.insert(index, revision) == Some(revision) {
            return Ok(());
        }

        let (_, state) = store.node.machine.watched.state();
        let due = acknowledged.partition_point(|appended_at| *appended_at <= revision) as u64;
        // Each message stores one block. One more may be committed and not yet acknowledged.
        let blocks = state.stats().blocks;
        if !(due..=due + 1).contains(&blocks) {
            return Err(format!(
                "machine {index} has {blocks} messages where {due} were acknowledged"
            ));
        }

        if self.corrupted.is_some() {
            return Ok(());
        }
        let mut hash = Xxh3::new();
        for piece in state.sorted_image() {
            hash.update(&wire::encode(&piece));
        }
        let digest = hash.digest();
        if *self.images.entry(revision).or_insert(digest) != digest {
            return Err(format!(
                "machine {index} differs at revision {}",
                revision.0
            ));
        }
        Ok(())
    }
}

impl Fleet {
    pub(super) fn check(&mut self) -> Result<(), Violation> {
        if let Some(panic) = world().panic.lock().take() {
            return Err(panic);
        }
        let acknowledged = self.writer.lock().acknowledged.clone();
        if !acknowledged.is_sorted_by(|earlier, later| earlier < later) {
            return Err("an acknowledged revision is not above the one before".to_owned());
        }

        let mut checks = std::mem::take(&mut self.checks);
        checks.ticks += 1;
        for (index, store) in self.running() {
            checks.note_members(store);
            checks.count_purge(index, store);
            checks.check_leader(store)?;
            // Images are expensive, and a wrong state stays wrong.
            if checks.ticks.is_multiple_of(8) {
                checks.check_state(index, store, &acknowledged)?;
            }
        }
        self.checks = checks;
        Ok(())
    }
}
