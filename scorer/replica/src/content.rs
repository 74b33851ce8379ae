//! The data of a replica: the prefix index and the directory of publishers. All changes to them go
//! through this module.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use proto_model::{
    BlockKey, Delta, DrainRecord, Fingerprint, HistoryId, Medium, Publisher, Revision, Source,
};
use scorer_index::{IndexLimits, PrefixIndex};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::directory::PublisherDirectory;
use crate::drains::ReplicatedDrains;
use crate::leases::DeltaTime;
use crate::questions::LearningQuestions;
use crate::since_loss::BlocksSinceLoss;

/// The store's revision is lower than one that the replica has already served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the store offers revision {}, but this replica has answered from {}", .to.0, .from.0
)]
pub struct RevisionWentBack {
    pub from: Revision,
    pub to: Revision,
}

/// How much is known only from routing decisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoutingInferredEntryCounts {
    /// Speculative and estimated holders that have, or recently had, blocks.
    pub holders: usize,
    /// Blocks that engines have not confirmed yet.
    pub speculative: u64,
}

/// Sees a store's deltas in their order, each after the index and the directory have it. The
/// follower waits for the call.
pub trait DeltaObserver: fmt::Debug + Send {
    fn applied(&self, deltas: &[Delta]);
}

/// The index and directory as of one revision, or slightly later.
#[derive(Debug)]
pub struct ReplicaContent {
    index: PrefixIndex,
    directory: RwLock<PublisherDirectory>,
    questions: Mutex<LearningQuestions>,
    since_loss: RwLock<BlocksSinceLoss>,
    drains: Mutex<ReplicatedDrains>,
    delta_time: Mutex<DeltaTime>,
    revision: AtomicU64,
    observer: Mutex<Option<Box<dyn DeltaObserver>>>,
    replaced: CancellationToken,
    /// What an engine has evicted from each medium since the last status, with which a command's deltas end.
    evicted: Mutex<[u64; Medium::ALL.len()]>,
    /// Notified when a publisher may list more than fits.
    pub outgrown: Notify,
}

impl ReplicaContent {
    pub(crate) fn new(limits: IndexLimits, label: Option<String>) -> Self {
        Self {
            index: PrefixIndex::new(limits),
            directory: RwLock::new(PublisherDirectory::new(label)),
            questions: Mutex::default(),
            since_loss: RwLock::default(),
            drains: Mutex::default(),
            delta_time: Mutex::new(DeltaTime::Snapshot(Instant::now())),
            revision: AtomicU64::new(0),
            observer: Mutex::default(),
            replaced: CancellationToken::new(),
            evicted: Mutex::default(),
            outgrown: Notify::new(),
        }
    }

    /// Everything up to here has been applied. Read it before looking up.
    #[inline]
    pub fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }

    #[inline]
    pub fn index(&self) -> &PrefixIndex {
        &self.index
    }

    /// Whether the index has refused or dropped memberships for lack of memory. Any holder may then
    /// be incomplete, so trust is at most [`proto_model::Trust::Suspect`].
    #[inline]
    pub fn has_overflowed(&self) -> bool {
        self.index.overflowed() > 0
    }

    /// Hold the lock briefly: the follower waits for it.
    #[inline]
    pub fn directory(&self) -> RwLockReadGuard<'_, PublisherDirectory> {
        self.directory.read()
    }

    /// Hold the lock briefly, and take no other lock meanwhile.
    pub fn questions(&self) -> MutexGuard<'_, LearningQuestions> {
        self.questions.lock()
    }

    /// Hold the lock briefly, and take no other lock meanwhile.
    pub fn since_loss(&self) -> RwLockReadGuard<'_, BlocksSinceLoss> {
        self.since_loss.read()
    }

    /// Whether any engine's events say that it holds the block.
    pub fn has_confirmed(&self, key: BlockKey) -> bool {
        let holders = self.index().holders(key);
        let directory = self.directory();
        holders
            .iter()
            .filter_map(|(holder, _)| directory.holder(*holder))
            .any(|(_, source)| source == Source::Confirmed)
    }

    /// A revision, and the store's drains at exactly that revision.
    pub fn drains(&self) -> (Revision, Arc<[DrainRecord]>) {
        self.drains.lock().read()
    }

    /// `None` while the store has no configuration.
    pub fn history(&self) -> Option<HistoryId> {
        self.drains.lock().history
    }

    pub(crate) fn set_history(&self, fingerprint: Option<Fingerprint>) {
        self.drains.lock().history = fingerprint.map(|fingerprint| fingerprint.history);
    }

    /// Replaces the observer. When this returns, the earlier one gets no further call.
    pub fn set_observer(&self, observer: Option<Box<dyn DeltaObserver>>) {
        *self.observer.lock() = observer;
    }

    pub(crate) fn notify_observer(&self, applied: &[Delta]) {
        if let Some(observer) = &*self.observer.lock() {
            observer.applied(applied);
        }
    }

    /// A token that is cancelled when a snapshot has replaced this content, which then gets no more
    /// deltas.
    pub fn replaced(&self) -> CancellationToken {
        self.replaced.clone()
    }

    pub fn routed(&self) -> RoutingInferredEntryCounts {
        let directory = self.directory();
        let mut routed = RoutingInferredEntryCounts::default();
        for known in directory.publishers() {
            let holders = [known.speculative, known.estimated];
            routed.holders += holders.iter().flatten().count();
            if let Some(holder) = known.speculative {
                routed.speculative += self.index.held_by(holder).iter().sum::<u64>();
            }
        }
        routed
    }

    /// The deltas that follow are live changes, which the store has applied `delay` ago. Until the
    /// first call they are those of a snapshot.
    pub(crate) fn set_delay(&self, delay: Duration) {
        let arrived = Instant::now();
        *self.delta_time.lock() = DeltaTime::Live { arrived, delay };
    }

    /// Applies changes in order. Only one caller at a time.
    pub(crate) fn apply(&self, deltas: &[Delta]) {
        for delta in deltas {
            match delta {
                // Block deltas are frequent, and do not change the directory.
                Delta::Stored {
                    holder,
                    medium,
                    keys,
                } => {
                    self.index.apply(delta);
                    self.since_loss.write().note_stored(*holder, *medium, keys);
                }
                Delta::Removed {
                    holder,
                    medium,
                    keys,
                } => {
                    if let Some((_, Source::Confirmed)) = self.directory().holder(*holder) {
                        self.evicted.lock()[*medium as usize] += keys.len() as u64;
                    }
                    self.since_loss.write().note_removed(*holder, *medium, keys);
                    self.index.apply(delta);
                }
                // The directory gains a holder before the index does, and loses it after. So a
                // holder from a lookup that the directory lacks has ended since.
                Delta::HolderBegan {
                    publisher, source, ..
                } => {
                    self.directory.write().apply(delta);
                    self.index.apply(delta);
                    if *source == Source::Confirmed {
                        self.change_questions(publisher, LearningQuestions::forget_scheme);
                    }
                }
                Delta::HolderEnded { holder } => {
                    self.since_loss.write().remove(*holder);
                    self.index.apply(delta);
                    self.directory.write().apply(delta);
                }
                Delta::Status(status) => {
                    self.apply_progress(delta, &status.publisher);
                    self.update_since_loss(&status.publisher);
                }
                Delta::Learning { publisher, .. } => self.apply_progress(delta, publisher),
                Delta::Space(announced) | Delta::SpaceEnded(announced) => {
                    self.directory.write().apply(delta);
                    self.update_since_loss(&announced.publisher);
                }
                Delta::PublisherRemoved { publisher } => {
                    self.change_questions(publisher, LearningQuestions::remove_publisher);
                    self.directory.write().apply(delta);
                }
                Delta::QuestionAsked(question) => {
                    self.directory.write().apply(delta);
                    self.change_questions(&question.publisher, |all, slot| all.ask(slot, question));
                }
                Delta::QuestionClosed { publisher, parent } => {
                    self.directory.write().apply(delta);
                    self.change_questions(publisher, |all, slot| all.close(slot, *parent));
                }
                Delta::DrainBegan(record) => self.drains.lock().begin(record),
                Delta::DrainEnded { id } => self.drains.lock().end(*id),
                Delta::LeaseRenewed { term, publishers } => {
                    let time = *self.delta_time.lock();
                    let mut directory = self.directory.write();
                    directory.renew_lease(*term, publishers.as_ref(), time);
                }
                Delta::LeaseEnded { ingestor } => {
                    let time = *self.delta_time.lock();
                    self.directory.write().end_lease(*ingestor, time);
                }
            }
        }
    }

    /// Applies a publisher's status or phase, and notes how full its caches are.
    fn apply_progress(&self, delta: &Delta, publisher: &Publisher) {
        let evicted = std::mem::take(&mut *self.evicted.lock());
        let time = *self.delta_time.lock();

        let mut directory = self.directory.write();
        directory.apply(delta);
        let slot = directory.slot_of(publisher);
        let holder = slot.and_then(|slot| directory.in_slot(slot)?.holder);
        if let Some(slot) = slot {
            directory.note_advance(slot, time);
        }
        drop(directory);

        let is_live = matches!(time, DeltaTime::Live { .. });
        if is_live && let Some((slot, holder)) = slot.zip(holder) {
            // Queries must not wait for the directory while this waits for the index.
            let listed = self.index.held_by(holder);
            if self.directory.write().note_fill(slot, listed, evicted) {
                self.outgrown.notify_one();
            }
        }
    }

    fn update_since_loss(&self, publisher: &Publisher) {
        let directory = self.directory();
        let slot = directory.slot_of(publisher);
        if let Some(known) = slot.and_then(|slot| directory.in_slot(slot)) {
            self.since_loss.write().update(known);
        }
    }

    fn change_questions(
        &self,
        publisher: &Publisher,
        change: impl FnOnce(&mut LearningQuestions, usize),
    ) {
        let slot = self.directory().slot_of(publisher);
        if let Some(slot) = slot {
            change(&mut self.questions(), slot);
        }
    }

    pub(crate) fn reached(&self, revision: Revision) {
        self.drains.lock().reached(revision);
        self.revision.fetch_max(revision.0, Ordering::Release);
    }
}
