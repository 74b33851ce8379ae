//! One round: a fresh process of each binary, measured in alternating slices.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::measure::{BenchmarkSubject, MeasuredCost, NamedSubject, measure};

pub(super) struct ComparisonRound<'a> {
    pub(super) old: &'a Path,
    pub(super) new: &'a Path,
    pub(super) is_new_first: bool,
    pub(super) duration: Duration,
}

pub(super) struct OldAndNewCosts {
    pub(super) old: MeasuredCost,
    pub(super) new: MeasuredCost,
}

impl<'a> ComparisonRound<'a> {
    /// A subject's inputs must depend only on the number of its earlier slices.
    pub(super) async fn run<S, F>(&self, start: impl Fn(&'a Path) -> F) -> Result<OldAndNewCosts>
    where
        S: BenchmarkSubject,
        F: Future<Output = Result<S>>,
    {
        let mut starts = [("OLD", self.old), ("NEW", self.new)]
            .map(|(name, binary)| Box::pin(NamedSubject::start(name, Box::pin(start(binary)))));
        if self.is_new_first {
            starts.reverse();
        }

        // Processes of the same age run their periodic tasks equally often during the round.
        let [first, second] = starts;
        let mut sides: [NamedSubject<S>; 2] = tokio::try_join!(first, second)?.into();

        let mut costs = measure(&mut sides, self.duration).await?;
        if self.is_new_first {
            costs.reverse();
        }

        let new = costs.remove(1);
        let old = costs.remove(0);
        Ok(OldAndNewCosts { old, new })
    }
}

/// Measures the sides so that another one begins in each round. The costs are in the order of `sides`.
pub(super) async fn measure_in_turn<S: BenchmarkSubject>(
    sides: &mut [NamedSubject<S>],
    round: u16,
    duration: Duration,
) -> Result<Vec<MeasuredCost>> {
    let first = usize::from(round) % sides.len();
    sides.rotate_left(first);
    let mut costs = measure(sides, duration).await?;

    sides.rotate_right(first);
    costs.rotate_right(first);
    Ok(costs)
}
