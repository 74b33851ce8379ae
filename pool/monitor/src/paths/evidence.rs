//! Decides what is to blame when a KV transfer or a request to a peer cluster fails, so that later requests
//! avoid it. No I/O and no clock.
//!
//! A failure is charged to the path itself: a pair of engines, or one model of a peer. It is charged
//! to an engine once that engine has also failed with another partner, and no partner is known to work
//! with it. A part with a verdict is avoided, and gets single requests as half-open probes. One success
//! clears every part of its path.

use std::hash::Hash;
use std::time::Duration;

use common_server::backoff::Backoff;
use hashbrown::HashMap;
use tokio::time::Instant;

use crate::Outcome;
use crate::health::FAILING_PROBES;
use crate::probes::HalfOpenProbeSchedule;

/// The weight of the failures in a row at which a part is avoided. See [`weight_of`].
const AVOIDED_AT: u32 = 6;

/// A path that fails this often in a row is reported, even if the requests failed everywhere.
const REPORTED_AFTER: u32 = 5;

/// An engine that has failed with so many partners is blamed, although an earlier partner worked.
const PARTNERS_MAX: usize = 4;

/// Failures are forgotten if no request has confirmed them for this long.
const REMEMBERED_FOR: Duration = Duration::from_secs(5 * 60);

/// The most pairs and models that have a record. Engines always get one.
const RECORDS_MAX: usize = 16_384;

/// A failing probe of a transfer costs a whole prefill, or up to 15 s of its request.
const TRANSFER_PROBES: Backoff = Backoff {
    min: Duration::from_secs(10),
    max: Duration::from_secs(30),
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TransferKind {
    /// From a prefill engine to a decode engine.
    Prefill,
    /// From a P2P source to the engine that computes the prompt.
    Fetch,
}

/// How a path has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathFault {
    Status(u16),
    NoAnswer,
    /// The request was served, but its engine computed what the transfer should have brought.
    BringsNothing,
}

/// What a failure can be charged to. `E` names an engine.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum BlamedPathPart<E> {
    Pair { kind: TransferKind, from: E, to: E },
    Sender(TransferKind, E),
    Receiver(TransferKind, E),
    PeerModel { peer: String, model: String },
}

pub(crate) struct PathEvidence<E> {
    /// The parts that have failed since their last success.
    records: HashMap<BlamedPathPart<E>, PartFailureRecord<E>>,
    /// The partner in the last success of each sender and receiver.
    worked_with: HashMap<BlamedPathPart<E>, E>,
}

struct PartFailureRecord<E> {
    failures: u32,
    weight: u32,
    fault: PathFault,
    failed_at: Instant,
    /// The partners with which a sender or a receiver has failed.
    partners: Vec<E>,
    /// Set while the part is avoided.
    next_probe: Option<HalfOpenProbeSchedule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartVerdict<E> {
    pub(crate) part: BlamedPathPart<E>,
    pub(crate) fault: PathFault,
    pub(crate) is_avoided: bool,
}

impl<E: Copy + Eq + Hash> PathEvidence<E> {
    /// Whether a request may take the path: none of its parts is avoided, or their probes are due.
    pub(crate) fn is_usable(&self, path: &BlamedPathPart<E>, now: Instant) -> bool {
        path.with_ends()
            .filter_map(|part| self.records.get(&part)?.next_probe)
            .all(|probe| probe.is_due(now))
    }

    /// A request takes the path. It is the probe of the parts that are avoided.
    pub(crate) fn taken(&mut self, path: &BlamedPathPart<E>, now: Instant) {
        for part in path.with_ends() {
            let record = self.records.get_mut(&part);
            if let Some(probe) = record.and_then(|record| record.next_probe.as_mut()) {
                probe.sent(part.backoff(), now);
            }
        }
    }

    pub(crate) fn worked(&mut self, path: &BlamedPathPart<E>) {
        self.records.remove(path);
        for (end, partner) in path.ends() {
            self.records.remove(&end);
            self.worked_with.insert(end, partner);
        }
    }

    /// `outcome` says how the request has fared on other paths. Returns the engine that is to blame.
    pub(crate) fn failed(
        &mut self,
        path: &BlamedPathPart<E>,
        fault: PathFault,
        outcome: Outcome,
        now: Instant,
    ) -> Option<E> {
        let weight = weight_of(outcome);

        // An engine that is blamed already explains the failure, so its partner is not charged.
        if let Some(end) = self.blamed_end(path) {
            self.charge(&end, fault, weight, now);
            return end.engines().next();
        }

        if self.records.len() < RECORDS_MAX || self.records.contains_key(path) {
            let record = self.charge(path, fault, weight, now);
            if record.weight >= AVOIDED_AT {
                record.avoid(path.backoff(), now);
            }
        }
        if weight == 0 {
            return None;
        }

        for (end, partner) in path.ends() {
            let last_good_partner = self.worked_with.get(&end).copied();
            let record = self.charge(&end, fault, weight, now);
            if !record.partners.contains(&partner) {
                record.partners.push(partner);
            }

            if record.fails_with_every_partner(last_good_partner) {
                record.avoid(end.backoff(), now);
                return end.engines().next();
            }
        }
        None
    }

    /// The parts that operators should know of. A blamed engine stands for its pairs.
    pub(crate) fn verdicts(&self) -> Vec<PartVerdict<E>> {
        let mut verdicts = Vec::new();
        for (part, record) in &self.records {
            let is_avoided = record.next_probe.is_some();
            let is_path = matches!(
                part,
                BlamedPathPart::Pair { .. } | BlamedPathPart::PeerModel { .. }
            );
            let keeps_failing = is_path && record.failures >= REPORTED_AFTER;

            if (is_avoided || keeps_failing) && self.blamed_end(part).is_none() {
                verdicts.push(PartVerdict {
                    part: part.clone(),
                    fault: record.fault,
                    is_avoided,
                });
            }
        }
        verdicts
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.records.is_empty()
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.records
            .retain(|_, record| now.duration_since(record.failed_at) < REMEMBERED_FOR);
    }

    /// Forgets all that concerns engines which have ended, also the verdicts on their partners.
    pub(crate) fn forget(&mut self, has_ended: impl Fn(E) -> bool) {
        self.records.retain(|part, record| {
            let partners = record.partners.iter().copied();
            !part.engines().chain(partners).any(&has_ended)
        });
        self.worked_with
            .retain(|end, partner| !end.engines().chain([*partner]).any(&has_ended));
    }

    fn blamed_end(&self, path: &BlamedPathPart<E>) -> Option<BlamedPathPart<E>> {
        let is_avoided = |record: &PartFailureRecord<E>| record.next_probe.is_some();
        path.ends()
            .map(|(end, _)| end)
            .find(|end| self.records.get(end).is_some_and(is_avoided))
    }

    fn charge(
        &mut self,
        part: &BlamedPathPart<E>,
        fault: PathFault,
        weight: u32,
        now: Instant,
    ) -> &mut PartFailureRecord<E> {
        let record = self
            .records
            .entry(part.clone())
            .or_insert_with(|| PartFailureRecord {
                failures: 0,
                weight: 0,
                fault,
                failed_at: now,
                partners: Vec::new(),
                next_probe: None,
            });

        record.failures = record.failures.saturating_add(1);
        record.weight = record.weight.saturating_add(weight);
        record.fault = fault;
        record.failed_at = now;
        record
    }
}

impl<E> Default for PathEvidence<E> {
    fn default() -> Self {
        Self {
            records: HashMap::new(),
            worked_with: HashMap::new(),
        }
    }
}

/// Two failures of requests that another path then served are enough, and so are three without a
/// comparison. A request that fails on every path is probably at fault itself.
fn weight_of(outcome: Outcome) -> u32 {
    match outcome {
        Outcome::FailedAlone => AVOIDED_AT / 2,
        Outcome::Failed | Outcome::Abandoned => AVOIDED_AT / 3,
        _ => 0,
    }
}

impl<E: PartialEq> PartFailureRecord<E> {
    fn avoid(&mut self, backoff: Backoff, now: Instant) {
        self.next_probe
            .get_or_insert_with(|| HalfOpenProbeSchedule::first(backoff, now));
    }

    fn fails_with_every_partner(&self, last_good_partner: Option<E>) -> bool {
        let may_have_good_partner = self.partners.len() < PARTNERS_MAX
            && last_good_partner.is_some_and(|partner| !self.partners.contains(&partner));

        self.weight >= AVOIDED_AT && self.partners.len() > 1 && !may_have_good_partner
    }
}

impl<E: Copy> BlamedPathPart<E> {
    /// The sender and the receiver of a pair, each with its partner.
    fn ends(&self) -> impl Iterator<Item = (Self, E)> + use<E> {
        let ends = match *self {
            Self::Pair { kind, from, to } => Some([
                (Self::Sender(kind, from), to),
                (Self::Receiver(kind, to), from),
            ]),
            _ => None,
        };
        ends.into_iter().flatten()
    }

    fn with_ends(&self) -> impl Iterator<Item = Self> + use<E> {
        self.ends().map(|(end, _)| end).chain([self.clone()])
    }

    fn engines(&self) -> impl Iterator<Item = E> + use<E> {
        let engines = match *self {
            Self::Pair { from, to, .. } => [Some(from), Some(to)],
            Self::Sender(_, engine) | Self::Receiver(_, engine) => [Some(engine), None],
            Self::PeerModel { .. } => [None, None],
        };
        engines.into_iter().flatten()
    }

    fn backoff(&self) -> Backoff {
        match self {
            Self::PeerModel { .. } => FAILING_PROBES,
            _ => TRANSFER_PROBES,
        }
    }
}

#[cfg(test)]
mod tests;
