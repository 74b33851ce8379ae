//! I21: the index converges on an engine's cache, whatever it has missed.
//!
//! - At any time: what is listed as `exact` was the engine's at the state's cursor. So no such link is
//!   wrong, and no such prediction is too high once the index has caught up.
//! - Two turnovers of the cache after the last loss: 99 % of the predictions are exact.
//! - One turnover later: trust is back, and at most 1.06 times the cache is listed.
//! - Later, learning ends where it can: the index stays complete for a turnover, without a question.
//!
//! `partial` allows a few stale entries, so its predictions that are too high are counted. An
//! engine whose hashes cannot be computed need not be predicted exactly, or cease to be learnt. One
//! run has about 50 predictions, so the shares hold for the sum of all runs. They also hold for the
//! GPUs of each design. An offloaded copy whose event was missed stays unknown while its tier keeps
//! it.

use std::collections::BTreeSet;
use std::fmt;

use proto_model::{BlockKey, Delta, Medium};

use crate::simulation::design::EngineDesign;
use crate::simulation::engine::Engine;
use crate::simulation::replica::ReplicatedPublisher;
use crate::simulation::request::Request;

/// Turnovers after the last loss.
const CONVERGED_AFTER: f64 = 2.0;
/// Stale entries show in the size only when known blocks have replaced the missed ones, so a sweep
/// can begin late.
const SWEPT_AFTER: f64 = 3.0;
const WATCHED_UNTIL: f64 = 5.0;
/// The eviction of a linked block begins one more revalidation, however late it comes.
const LEARNT_AFTER: f64 = 15.0;

/// How often all listed blocks are looked at. A stale entry stays for longer than that.
const MESSAGES_PER_FULL_CHECK: usize = 5;

/// The least share of exact predictions in a single run.
const EXACT_PERCENT_OF_A_RUN: usize = 90;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    ExactWithStaleEntry,
    ExactAndTooHigh,
    StillSuspect,
    TooManyListed,
    Inexact,
    NeverLearnt,
}

impl Violation {
    /// Whether the index has only missed a goal, and has claimed nothing false.
    ///
    /// Without a reported size, a new reader takes old stale entries for a part of the cache. And a
    /// hybrid model can store a whole chain again just as a hole in it is mended, which hides the
    /// next hole.
    pub(super) fn is_shortfall(self) -> bool {
        matches!(
            self,
            Self::StillSuspect | Self::TooManyListed | Self::Inexact
        )
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PredictionCounts {
    pub(super) questions: usize,
    pub(super) answers: usize,
    /// Blocks that answers have added to the index: ancestors, markers and their orphans.
    pub(super) links: usize,
    pub(super) wrong_links: usize,
    /// All predictions, and those of them that were right.
    pub(super) asked: usize,
    pub(super) equal: usize,
    /// While the engine was not `suspect`.
    pub(super) too_high: usize,
    /// While the engine was `exact` or `done`.
    pub(super) too_low: usize,
    /// The remaining fields begin two turnovers after the last loss.
    pub(super) predictions: usize,
    pub(super) exact: usize,
    /// Predictions that are right for the GPU, and lack copies in the CPU tier. No store proves those.
    pub(super) short_off_gpu: usize,
    /// The most blocks that were listed, for one that a tier can hold.
    pub(super) listed_ratio: f64,
}

/// Compares the index of one engine with its cache.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) tally: PredictionCounts,
    pub(super) violations: BTreeSet<Violation>,
    /// The engine's turnovers at the last loss, and when it was last being learnt.
    lost_at: f64,
    learning_at: f64,
    /// When the engine last counted as learnt. The time for a later revalidation runs from here, up
    /// to a limit.
    complete_at: f64,
}

impl Checks {
    pub(super) fn note_loss(&mut self, engine: &Engine) {
        self.lost_at = engine.turnovers();
    }

    pub(super) fn note_question(&mut self, engine: &Engine) {
        self.tally.questions += 1;
        self.learning_at = engine.turnovers();
    }

    /// `deltas` are those of one answer.
    pub(super) fn check_links(
        &mut self,
        engine: &Engine,
        known: &ReplicatedPublisher,
        deltas: &[Delta],
    ) {
        self.tally.answers += 1;
        for delta in deltas {
            let Delta::Stored { medium, keys, .. } = delta else {
                continue;
            };
            let sequence = known.next_sequence();
            let is_wrong = |key: &&BlockKey| !engine.held_before(sequence, *medium, **key);

            self.tally.links += keys.len();
            let wrong = keys.iter().filter(is_wrong).count();
            self.tally.wrong_links += wrong;
            self.require(
                wrong == 0 || !known.is_exact(),
                Violation::ExactWithStaleEntry,
            );
        }
    }

    /// Checks the index as a request finds it, unless messages are still on their way.
    pub(super) fn check_index(
        &mut self,
        engine: &Engine,
        known: &ReplicatedPublisher,
        request: &Request,
    ) {
        if !known.is_complete() || !known.questions.is_empty() {
            self.learning_at = engine.turnovers();
        }
        if self.is_learnt(engine) {
            self.complete_at = engine.turnovers();
        }
        if known.next_sequence() != engine.next_sequence() {
            return;
        }

        let predicted = known.predict(request);
        let hit = engine.hit(request);
        self.require(
            predicted <= hit || !known.is_exact(),
            Violation::ExactAndTooHigh,
        );
        self.tally.asked += 1;
        self.tally.equal += usize::from(predicted == hit);
        self.tally.too_high += usize::from(predicted > hit && known.is_trusted());
        self.tally.too_low += usize::from(predicted < hit && known.is_complete());

        if engine.turnovers() >= self.lost_at + CONVERGED_AFTER {
            self.tally.predictions += 1;
            self.tally.exact += usize::from(predicted == hit);
            if predicted < hit && engine.design == EngineDesign::CpuTier {
                let on_gpu = request.hit(None, |_, key| engine.holds(Medium::Gpu, key));
                self.tally.short_off_gpu += usize::from(predicted >= on_gpu);
            }
        }
        if engine.turnovers() >= self.lost_at + SWEPT_AFTER {
            self.require(known.is_trusted(), Violation::StillSuspect);
            self.check_size(engine, known);
        }

        if engine
            .next_sequence()
            .is_multiple_of(MESSAGES_PER_FULL_CHECK)
        {
            let all_exist = |medium| {
                known
                    .listed(medium)
                    .iter()
                    .all(|key| engine.holds(medium, *key))
            };
            self.require(
                !known.is_exact() || Medium::ALL.into_iter().all(all_exist),
                Violation::ExactWithStaleEntry,
            );
        }
    }

    pub(super) fn has_seen_enough(&self, engine: &Engine) -> bool {
        let end = if self.is_learnt(engine) {
            self.lost_at + WATCHED_UNTIL
        } else {
            let began_at = self
                .complete_at
                .clamp(self.lost_at, self.lost_at + 2.0 * LEARNT_AFTER);
            began_at + LEARNT_AFTER
        };
        engine.turnovers() >= end
    }

    pub(super) fn finish(&mut self, engine: &Engine) {
        assert!(self.tally.predictions > 0, "the index never catches up");
        if engine.design.is_linkable() {
            self.require(
                self.tally.is_exact_on_gpu(EXACT_PERCENT_OF_A_RUN),
                Violation::Inexact,
            );
            self.require(self.is_learnt(engine), Violation::NeverLearnt);
        }
    }

    fn check_size(&mut self, engine: &Engine, known: &ReplicatedPublisher) {
        for medium in [Medium::Gpu, Medium::Cpu] {
            let ratio = known.listed(medium).len() as f64 / engine.capacity(medium).max(1) as f64;
            self.tally.listed_ratio = self.tally.listed_ratio.max(ratio);
            self.require(ratio <= 1.06, Violation::TooManyListed);
        }
    }

    fn is_learnt(&self, engine: &Engine) -> bool {
        !engine.design.can_be_learnt() || engine.turnovers() >= self.learning_at + 1.0
    }

    fn require(&mut self, holds: bool, otherwise: Violation) {
        if !holds {
            self.violations.insert(otherwise);
        }
    }
}

impl PredictionCounts {
    pub(super) fn add(&mut self, other: &Self) {
        self.questions += other.questions;
        self.answers += other.answers;
        self.links += other.links;
        self.wrong_links += other.wrong_links;
        self.asked += other.asked;
        self.equal += other.equal;
        self.too_high += other.too_high;
        self.too_low += other.too_low;
        self.predictions += other.predictions;
        self.exact += other.exact;
        self.short_off_gpu += other.short_off_gpu;
        self.listed_ratio = self.listed_ratio.max(other.listed_ratio);
    }

    pub(super) fn is_exact(&self, percent: usize) -> bool {
        100 * self.exact >= percent * self.predictions
    }

    pub(super) fn equal_percent(&self) -> f64 {
        100.0 * self.equal as f64 / self.asked as f64
    }

    /// Whether at most 0.1 % of the predictions were too high, and as few too low, against their trust.
    pub(super) fn keeps_its_claims(&self) -> bool {
        1000 * self.too_high.max(self.too_low) <= self.asked
    }

    pub(super) fn is_exact_on_gpu(&self, percent: usize) -> bool {
        100 * (self.exact + self.short_off_gpu) >= percent * self.predictions
    }
}

impl fmt::Display for PredictionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} questions, {} answers; ",
            self.questions, self.answers
        )?;
        write!(
            f,
            "{} blocks linked, {} wrongly; of all {} predictions {} too high and {} too low against their trust; ",
            self.links, self.wrong_links, self.asked, self.too_high, self.too_low
        )?;

        let percent = 100.0 * self.exact as f64 / self.predictions as f64;
        write!(
            f,
            "{percent:.2} % of {} predictions exact; ",
            self.predictions
        )?;
        if self.short_off_gpu > 0 {
            write!(f, "{} lack only offloaded copies; ", self.short_off_gpu)?;
        }
        write!(f, "at most {:.2} of a cache listed", self.listed_ratio)
    }
}
