//! Decides whether a failed request is retried, and where. No I/O and no clock.
//!
//! An attempt takes a *path*: an engine or a peer cluster, perhaps with a *KV source*, which is a prefill
//! engine or a P2P source that supplies the prompt's KV cache. A failure rules a part of the path out, or makes
//! its parts suspect. The next attempt takes the least suspect path.
//!
//! | what happens | the part | then |
//! |---|---|---|
//! | no connection, no answer, 5xx, busy, 401 for the gateway's key | that engine is ruled out | another path |
//! | the connection dies in silence | that engine goes last, once | another path, or a new connection |
//! | a peer's gateway answers so, or refuses by its own settings | that cluster is ruled out | another path |
//! | 5xx or no answer from SGLang's pair | both engines are suspect | another path |
//! | a transfer to vLLM fails | the KV source is left out | the same engine gets the plain body |
//! | 400 or 422 with a rank that the decision named | the rank is left out | the same path |
//! | 400, 404, 405 | that engine is ruled out | an engine that lists the model, or has a longer context |
//! | silence for as long as the settings allow | | the request ends, because the engine may still compute |
//!
//! A request reaches at most [`REACHED_MAX`] engines in all clusters, where a pair counts as one.
//!
//! A peer cluster or a chained gateway whose response is lost counts as one engine too.

mod report;

use std::time::Duration;

use pool_monitor::{HealthTier, Outcome, PathFault};
use report::AttemptResultKind;
pub(super) use report::{AttemptReport, Failure, PathSide, ReplyOrigin, ReplySummary};

/// A request that crashes engines must not reach all of them. Another gateway gets one attempt fewer if
/// the request could go elsewhere after it.
pub(super) const REACHED_MAX: usize = 3;

/// The suspicion of an engine that has reported its pair's failure, and of a part that was only on the
/// failed path. [`PathHealthRating`] is on the same scale.
const REPORTER: u32 = 2;
const BYSTANDER: u32 = 1;
/// An engine that may still compute the request comes after all others that work.
const HAS_LOST_COPY: u32 = PathHealthRating::Degraded as u32 + 1;

/// An engine, or one address of a peer.
pub(super) trait Destination: Clone + PartialEq {
    /// The name of the peer.
    fn cluster(&self) -> Option<&str>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AttemptPath<E> {
    pub(super) engine: E,
    pub(super) kv_source: Option<(KvSourceKind, E)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvSourceKind {
    /// SGLang's prefill engine, without which its decode engine cannot answer.
    NeededPrefill,
    Prefill,
    P2pSource,
}

/// What other requests have shown of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathHealthRating {
    Good = 0,
    /// One of its engines has just been full, or has failed a request.
    RefusedLately = 1,
    /// One of its engines is degraded, or due for a half-open probe.
    Degraded = 3,
    Avoided = 6,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AttemptPlan<E> {
    pub(super) path: AttemptPath<E>,
    pub(super) is_first_choice: bool,
    pub(super) names_rank: bool,
}

/// What the rules need to know of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestRetryConstraints {
    pub(super) names_model: bool,
    /// The decision has named a rank of its first choice.
    pub(super) names_rank: bool,
    /// The body has a client's own KV transfer.
    pub(super) is_single_use: bool,
    /// The engines that the request has reached, or may still reach, in another cluster or for another model.
    pub(super) reached_elsewhere: usize,
}

/// What an attempt says about the [`PathSide`] that has ended it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptHealthVerdict {
    /// The rest of the request's life will tell.
    Open,
    Ended(Outcome),
    /// The engine has failed. Whose fault that is depends on the other attempts: see [`blame`].
    Suspect,
    /// The same for the pair, or for the peer's model.
    PathSuspect(PathFault),
}

const BLAMELESS: AttemptHealthVerdict = AttemptHealthVerdict::Ended(Outcome::Unknown);

/// What the driver is to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryAction {
    RepeatWithoutRank,
    RepeatWithoutKvSource,
    OtherPath,
    /// Another path, to an engine that may serve what this one has refused with that status.
    BetterEngine(u16),
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RetryDecision {
    pub(super) verdict: AttemptHealthVerdict,
    pub(super) next: RetryAction,
    /// The client gets this attempt's answer, unless a better one comes.
    pub(super) keeps_answer: bool,
}

/// Why the client gets no engine's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    NoneReached,
    NoAnswer,
    Silent(Duration),
    NoPrefill,
    PeerRefusesKey,
}

/// Decides on the next attempt of one request, from what its earlier attempts have shown.
pub(super) struct RetryPolicy<E> {
    request: RequestRetryConstraints,
    first_choice: Option<E>,
    /// The number of engines that have received the request.
    reached: usize,
    reached_at_start: usize,
    /// The engine of the current attempt is in `reached` already, because it has had the request.
    is_engine_counted: bool,
    has_tried_own_cluster: bool,
    may_have_harmed: bool,

    ruled_out: Vec<E>,
    /// An address of each peer whose gateway has answered.
    answered_peers: Vec<E>,
    failed_pairs: Vec<AttemptPath<E>>,
    suspicions: Vec<(E, u32)>,

    /// The worst health tier in which further engines than the decision's are worth an attempt. The worse
    /// the client's answer is so far, the worse the tier.
    spares_tier: Option<HealthTier>,
    /// `None` while an answer is kept for the client.
    refusal: Option<Refusal>,
}

impl<E: Destination> RetryPolicy<E> {
    pub(super) fn new(mut request: RequestRetryConstraints, first_choice: Option<E>) -> Self {
        // Every request may reach one engine here. A KV transfer can be read only once, so a request
        // that brings one gets no second engine, and no second attempt without its rank.
        let reached = if request.is_single_use {
            request.names_rank = false;
            REACHED_MAX - 1
        } else {
            request.reached_elsewhere.min(REACHED_MAX - 1)
        };

        Self {
            request,
            first_choice,
            reached,
            reached_at_start: reached,
            is_engine_counted: false,
            has_tried_own_cluster: false,
            may_have_harmed: false,
            ruled_out: Vec::new(),
            answered_peers: Vec::new(),
            failed_pairs: Vec::new(),
            suspicions: Vec::new(),
            spares_tier: Some(HealthTier::LastResort),
            refusal: Some(Refusal::NoneReached),
        }
    }

    pub(super) fn reached(&self) -> usize {
        self.reached
    }

    /// Without the engines that earlier gateways have tried.
    pub(super) fn reached_from_here(&self) -> usize {
        self.reached.min(REACHED_MAX) - self.reached_at_start
    }

    /// Whether an engine has failed with the request, and was not only full or unreachable.
    pub(super) fn may_have_harmed(&self) -> bool {
        self.may_have_harmed
    }

    /// The same for one attempt.
    pub(super) fn shows_harm(&self, report: AttemptReport) -> bool {
        report.meaning(self.request.names_model).may_have_harmed()
    }

    /// Whether the engine that is tried now is the last that the request may reach.
    pub(super) fn is_last_attempt(&self) -> bool {
        let uncounted = if self.is_engine_counted { 0 } else { 1 };
        self.reached + uncounted >= REACHED_MAX
    }

    pub(super) fn spares_tier(&self) -> Option<HealthTier> {
        self.spares_tier
    }

    /// `None` if the client gets the answer that was kept.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }

    pub(super) fn is_first_choice(&self, engine: &E) -> bool {
        self.first_choice.as_ref() == Some(engine)
    }

    pub(super) fn is_ruled_out(&self, engine: &E) -> bool {
        let is_same_peer = |peer: &E| peer.cluster() == engine.cluster();
        self.ruled_out.contains(engine) || self.answered_peers.iter().any(is_same_peer)
    }

    pub(super) fn permits(&self, path: &AttemptPath<E>) -> bool {
        !self.failed_pairs.contains(path) && !path.parts().any(|part| self.is_ruled_out(part))
    }

    /// The first of the least suspect `candidates`. They are read only up to one without suspicion.
    pub(super) fn choose(
        &self,
        candidates: impl Iterator<Item = (AttemptPath<E>, PathHealthRating)>,
    ) -> Option<AttemptPath<E>> {
        if self.reached >= REACHED_MAX {
            return None;
        }

        let mut best = None;
        let mut least_suspicion = u32::MAX;
        for (path, path_status) in candidates.filter(|(path, _)| self.permits(path)) {
            let suspicion = self.suspicion_of(&path) + path_status as u32;
            if suspicion == 0 {
                return Some(path);
            }
            if suspicion < least_suspicion {
                least_suspicion = suspicion;
                best = Some(path);
            }
        }
        best
    }

    pub(super) fn begin(&self, path: AttemptPath<E>) -> AttemptPlan<E> {
        let is_first_choice = self.is_first_choice(&path.engine);
        AttemptPlan {
            path,
            is_first_choice,
            names_rank: is_first_choice && self.request.names_rank,
        }
    }

    /// A copy of the request may have reached an engine behind another gateway, and no answer tells.
    pub(super) fn count_lost_copy(&mut self) {
        self.reached += 1;
    }

    /// Other engines are preferred to this one, which would refuse the request for a moment.
    pub(super) fn put_last(&mut self, engine: &E) {
        self.suspicions.push((engine.clone(), BYSTANDER));
    }

    /// Judges an attempt.
    pub(super) fn on(&mut self, path: &AttemptPath<E>, report: AttemptReport) -> RetryDecision {
        let meaning = report.meaning(self.request.names_model);
        self.count(path, report, meaning);

        let step = match (&path.kv_source, report.side) {
            (
                Some((KvSourceKind::Prefill | KvSourceKind::P2pSource, kv_source)),
                PathSide::KvSource,
            ) => self.optional_kv_source_failed(kv_source, report, meaning),
            (Some((KvSourceKind::Prefill | KvSourceKind::P2pSource, _)), _)
                if report.may_be_about_transfer() =>
            {
                step(
                    report.verdict_on_transfer(),
                    RetryAction::RepeatWithoutKvSource,
                )
            }
            _ if report.may_be_about_rank() => {
                if report.side == PathSide::Engine {
                    self.request.names_rank = false;
                }
                step(BLAMELESS, RetryAction::RepeatWithoutRank)
            }
            _ => RetryDecision {
                keeps_answer: self.note_for_client(report, meaning),
                ..self.judge(path, report, meaning)
            },
        };

        if !matches!(
            step.next,
            RetryAction::RepeatWithoutRank | RetryAction::RepeatWithoutKvSource
        ) {
            self.is_engine_counted = false;
        }
        step
    }

    /// Counts the engines that the attempt has reached.
    fn count(&mut self, path: &AttemptPath<E>, report: AttemptReport, meaning: AttemptResultKind) {
        let engines = report.engines_reached(meaning).min(REACHED_MAX);
        if engines > 0 && !self.is_engine_counted {
            self.reached += engines;
            self.is_engine_counted = true;
        }
        self.may_have_harmed |= meaning.may_have_harmed();
        self.has_tried_own_cluster |= path.engine.cluster().is_none();
    }

    /// vLLM's prefill engine has not computed the prompt, and its decode engine has not been asked.
    fn optional_kv_source_failed(
        &mut self,
        kv_source: &E,
        report: AttemptReport,
        meaning: AttemptResultKind,
    ) -> RetryDecision {
        if report.may_be_about_rank() {
            return step(BLAMELESS, RetryAction::RepeatWithoutRank);
        }
        if matches!(
            meaning,
            AttemptResultKind::Final | AttemptResultKind::NotHere(_)
        ) {
            return step(BLAMELESS, RetryAction::RepeatWithoutKvSource);
        }

        // The last engine that a request may reach is its decode engine.
        self.ruled_out.push(kv_source.clone());
        self.is_engine_counted = false;
        let next = if self.is_last_attempt() {
            RetryAction::RepeatWithoutKvSource
        } else {
            RetryAction::OtherPath
        };
        step(meaning.verdict_on_engine(), next)
    }

    fn judge(
        &mut self,
        path: &AttemptPath<E>,
        report: AttemptReport,
        meaning: AttemptResultKind,
    ) -> RetryDecision {
        let next = match meaning {
            AttemptResultKind::Final => return step(AttemptHealthVerdict::Open, RetryAction::End),
            AttemptResultKind::NoAnswer(Failure::Silent(_)) => RetryAction::End,
            AttemptResultKind::NotHere(status) if report.is_refused_by_path() => {
                RetryAction::BetterEngine(status)
            }
            _ => RetryAction::OtherPath,
        };

        let part = path.part(report.side);
        let is_pair = matches!(path.kv_source, Some((KvSourceKind::NeededPrefill, _)));
        let verdict = match meaning {
            AttemptResultKind::Failed(status) if is_pair => {
                self.suspect_pair(path, report.side);
                AttemptHealthVerdict::PathSuspect(PathFault::Status(status))
            }
            _ if report.side == PathSide::Both => {
                self.suspect_pair(path, report.side);
                AttemptHealthVerdict::PathSuspect(PathFault::NoAnswer)
            }
            AttemptResultKind::NoAnswer(Failure::Dead)
                if !self.suspicions.contains(&(part.clone(), HAS_LOST_COPY)) =>
            {
                self.suspicions.push((part.clone(), HAS_LOST_COPY));
                meaning.verdict_on_engine()
            }
            _ if report.is_from_peer() => {
                self.answered_peers.push(path.engine.clone());
                meaning.verdict_on_peer()
            }
            _ => {
                self.ruled_out.push(part.clone());
                meaning.verdict_on_engine()
            }
        };
        step(verdict, next)
    }

    fn suspect_pair(&mut self, path: &AttemptPath<E>, side: PathSide) {
        for part in path.parts() {
            let is_reporter = side != PathSide::Both && part == path.part(side);
            let suspicion = if is_reporter { REPORTER } else { BYSTANDER };
            self.suspicions.push((part.clone(), suspicion));
        }
        self.failed_pairs.push(path.clone());
    }

    fn suspicion_of(&self, path: &AttemptPath<E>) -> u32 {
        let mut suspicion = self
            .suspicions
            .iter()
            .filter(|(engine, _)| path.parts().any(|part| part == engine))
            .map(|(_, suspicion)| suspicion)
            .sum();

        if let Some(cluster) = path.engine.cluster() {
            let has_failed_address = self
                .ruled_out
                .iter()
                .any(|failed| failed.cluster() == Some(cluster));
            if has_failed_address {
                suspicion += REPORTER;
            }

            let is_own_cluster_due = self.is_last_attempt() && !self.has_tried_own_cluster;
            if is_own_cluster_due {
                suspicion += REPORTER;
            }
        }
        suspicion
    }

    /// Notes what the client gets if no later attempt does better. Returns whether that is this answer.
    fn note_for_client(&mut self, report: AttemptReport, meaning: AttemptResultKind) -> bool {
        let has_answer = self.refusal.is_none();

        let refusal = match meaning {
            AttemptResultKind::NoAnswer(Failure::Silent(limit)) => {
                self.refusal = Some(Refusal::Silent(limit));
                return false;
            }
            AttemptResultKind::NoAnswer(_)
            | AttemptResultKind::Failed(_)
            | AttemptResultKind::KeyRefused
                if report.side == PathSide::KvSource =>
            {
                Some(Refusal::NoPrefill)
            }
            AttemptResultKind::NoAnswer(Failure::Unreachable) => return false,
            AttemptResultKind::NoAnswer(_) => Some(Refusal::NoAnswer),
            // The client's own key may be right.
            AttemptResultKind::KeyRefused if report.went_to_peer() => Some(Refusal::PeerRefusesKey),
            AttemptResultKind::Declined if has_answer => return false,
            _ => None,
        };
        if refusal.is_some() {
            if !has_answer {
                self.refusal = refusal;
            }
            return false;
        }

        self.refusal = None;
        self.spares_tier = match meaning {
            AttemptResultKind::NotHere(_) if report.is_refused_by_path() => None,
            _ => Some(HealthTier::Degraded),
        };
        true
    }
}

impl<E> AttemptPath<E> {
    pub(super) fn plain(engine: E) -> Self {
        Self {
            engine,
            kv_source: None,
        }
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &E> {
        let kv_source = self.kv_source.as_ref().map(|(_, kv_source)| kv_source);
        [&self.engine].into_iter().chain(kv_source)
    }

    pub(super) fn part(&self, side: PathSide) -> &E {
        match (&self.kv_source, side) {
            (Some((_, kv_source)), PathSide::KvSource) => kv_source,
            _ => &self.engine,
        }
    }
}

fn step(verdict: AttemptHealthVerdict, next: RetryAction) -> RetryDecision {
    RetryDecision {
        verdict,
        next,
        keeps_answer: false,
    }
}

/// The outcome at each of a request's `suspects`, once its attempts are over.
pub(super) fn blame(is_served: bool, suspects: usize) -> Outcome {
    if is_served {
        Outcome::FailedAlone
    } else if suspects > 1 {
        Outcome::FailedEverywhere
    } else {
        Outcome::Failed
    }
}

#[cfg(test)]
mod tests;
