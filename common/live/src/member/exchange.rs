//! Replicates this picker's routing state (its *part*) to the other pickers of its group, and receives
//! theirs. Scorers relay the messages.
//!
//! A picker has a stream to every scorer, but uses only one scorer for each receiver: the first, in the
//! sender's own order, to which both are connected. So two pickers stay in sync while they share one
//! scorer. When the relaying scorer changes, the receiver gets the whole part again, followed by
//! numbered changes. The numbers let the receiver ignore late messages from the old path.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto_api::v1::{self, EnvelopeKind};
use tokio::sync::mpsc;

use super::SharedMemberState;
use super::link::{LinkEvent, StreamToScorer};

pub struct PickerUpdateExchange {
    member: Arc<SharedMemberState>,
    events: mpsc::Receiver<LinkEvent>,
    group: u64,
    /// The pickers at each joined scorer.
    lists: Vec<(Arc<StreamToScorer>, Vec<v1::JoinedPicker>)>,
    /// By the id of each other picker of the group.
    paths: BTreeMap<u64, RelayPathToPicker>,
    /// The number of this picker's last changes.
    sequence: u64,
    /// The number of the last changes that were received, for each picker whose part is known.
    received: BTreeMap<u64, u64>,
}

struct RelayPathToPicker {
    link: Arc<StreamToScorer>,
    /// The epochs of this picker and of the other one at that scorer.
    epochs: (u64, u64),
    needs_whole: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerPickerEvent {
    /// Replaces all that is known of the sender's part.
    Whole(ReceivedUpdate),
    /// Follows the sender's whole part or its last changes, without a gap.
    Changes(ReceivedUpdate),
    /// See [`PickerUpdateExchange::send_to`].
    Direct(ReceivedUpdate),
    /// No scorer has the picker with this id any more, and its part has ended.
    Ended(u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedUpdate {
    pub from: u64,
    pub content: Bytes,
    /// By this process's clock. It is late by the time on the network.
    pub sent_at: Instant,
}

impl PickerUpdateExchange {
    pub(crate) fn new(
        member: Arc<SharedMemberState>,
        events: mpsc::Receiver<LinkEvent>,
        group: u64,
    ) -> Self {
        member.group.send_replace(Some(group));
        Self {
            member,
            events,
            group,
            lists: Vec::new(),
            paths: BTreeMap::new(),
            sequence: 0,
            received: BTreeMap::new(),
        }
    }

    /// Takes effect when the scorers have confirmed it with new lists.
    pub fn set_group(&mut self, group: u64) {
        if self.group != group {
            self.group = group;
            self.member.group.send_replace(Some(group));
        }
    }

    /// The ids of the other pickers of the group that can be reached.
    pub fn others(&self) -> impl ExactSizeIterator<Item = u64> {
        self.paths.keys().copied()
    }

    /// Whether some picker waits for the next [`publish`](Self::publish) to get this picker's part.
    #[must_use]
    pub fn is_whole_due(&self) -> bool {
        self.paths.values().any(|path| path.needs_whole)
    }

    /// Waits for the next message of any scorer. [`others`](Self::others) may have changed even if the
    /// result is empty. Cancel-safe.
    pub async fn receive(&mut self) -> Vec<PeerPickerEvent> {
        // The member's shared state has a sender, so the channel never closes.
        let Some(event) = self.events.recv().await else {
            return std::future::pending().await;
        };

        let mut received = Vec::new();
        match event {
            LinkEvent::Received {
                link,
                message,
                received_at,
            } => {
                let accept = |envelope| self.accept(envelope, received_at);
                received.extend(message.envelopes.into_iter().filter_map(accept));
                if let Some(list) = message.pickers {
                    self.lists.retain(|(known, _)| !Arc::ptr_eq(known, &link));
                    self.lists.push((link, list.pickers));
                    self.choose_paths();
                }
            }
            LinkEvent::Ended(link) => {
                self.lists.retain(|(known, _)| !Arc::ptr_eq(known, &link));
                self.choose_paths();
            }
        }

        self.received.retain(|picker, _| {
            let is_reached = self.paths.contains_key(picker);
            if !is_reached {
                received.push(PeerPickerEvent::Ended(*picker));
            }
            is_reached
        });
        received
    }

    /// Sends `changes` to the pickers that have this picker's part, and the whole part to those that lack
    /// it. The whole part must include the changes. Scorers pass urgent changes on sooner than others.
    pub fn publish(
        &mut self,
        changes: Option<Bytes>,
        is_urgent: bool,
        whole: impl FnOnce() -> Bytes,
    ) {
        if let Some(changes) = changes {
            self.sequence += 1;
            self.send(EnvelopeKind::Changes, &changes, is_urgent, |_, path| {
                !path.needs_whole
            });
        }

        if self.is_whole_due() {
            self.send(EnvelopeKind::Whole, &whole(), true, |_, path| {
                path.needs_whole
            });
            for path in self.paths.values_mut() {
                path.needs_whole = false;
            }
        }
    }

    /// Changes were lost before they were published, so every picker needs the whole part.
    pub fn start_over(&mut self) {
        for path in self.paths.values_mut() {
            path.needs_whole = true;
        }
    }

    /// Sends a message outside the sequence. It is lost if its path breaks.
    pub fn send_to(&self, pickers: &[u64], content: &Bytes) {
        self.send(EnvelopeKind::Direct, content, true, |id, _| {
            pickers.contains(&id)
        });
    }

    fn send(
        &self,
        kind: EnvelopeKind,
        content: &Bytes,
        urgent: bool,
        is_recipient: impl Fn(u64, &RelayPathToPicker) -> bool,
    ) {
        for (link, _) in &self.lists {
            let to: Vec<_> = self
                .paths
                .iter()
                .filter(|(id, path)| Arc::ptr_eq(&path.link, link) && is_recipient(**id, path))
                .map(|(id, _)| *id)
                .collect();
            if to.is_empty() {
                continue;
            }

            let envelope = v1::Envelope {
                to,
                kind: kind.into(),
                sequence: self.sequence,
                content: content.clone(),
                urgent,
                ..v1::Envelope::default()
            };
            link.send(v1::ProcessMessage {
                envelopes: vec![envelope],
                ..v1::ProcessMessage::default()
            });
        }
    }

    fn accept(&mut self, envelope: v1::Envelope, received_at: Instant) -> Option<PeerPickerEvent> {
        let kind = EnvelopeKind::try_from(envelope.kind).ok()?;
        let update = ReceivedUpdate {
            from: envelope.from,
            content: envelope.content,
            sent_at: received_at.checked_sub(Duration::from_micros(envelope.age_us))?,
        };

        let sequence = envelope.sequence;
        let last = self.received.get(&update.from).copied();
        match kind {
            EnvelopeKind::Direct => Some(PeerPickerEvent::Direct(update)),
            EnvelopeKind::Whole if last.is_none_or(|last| sequence >= last) => {
                self.received.insert(update.from, sequence);
                Some(PeerPickerEvent::Whole(update))
            }
            EnvelopeKind::Changes if last.is_some() && last == sequence.checked_sub(1) => {
                self.received.insert(update.from, sequence);
                Some(PeerPickerEvent::Changes(update))
            }
            EnvelopeKind::Whole | EnvelopeKind::Changes => None,
        }
    }

    fn choose_paths(&mut self) {
        let group = self.group;
        let own_id = self.member.identity.id;

        // Each sender has its own order, so that all scorers share the work of relaying.
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        self.lists
            .sort_by_key(|(link, _)| hasher.hash_one((own_id, link.scorer)));

        let mut paths = BTreeMap::new();
        for (link, pickers) in &self.lists {
            let Some(own) = pickers.iter().find(|picker| picker.id == own_id) else {
                continue;
            };

            for picker in pickers {
                if picker.group != group || picker.id == own_id {
                    continue;
                }

                let epochs = (own.epoch, picker.epoch);
                let is_same =
                    |old: &&RelayPathToPicker| Arc::ptr_eq(&old.link, link) && old.epochs == epochs;
                let unchanged = self.paths.get(&picker.id).filter(is_same);
                paths.entry(picker.id).or_insert_with(|| RelayPathToPicker {
                    link: Arc::clone(link),
                    epochs,
                    needs_whole: unchanged.is_none_or(|old| old.needs_whole),
                });
            }
        }
        self.paths = paths;
    }
}
