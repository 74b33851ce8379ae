//! Computes the ratios in the savings report, and says when a sum is large enough to draw
//! conclusions from.

use super::tally::{SavingsCounterKind, SavingsSums};

/// With fewer requests, a few conversations decide every share.
pub(super) const REQUESTS_MIN: u64 = 30;

/// Whether the reported requests can account for the avoidable tokens that events show. The sample
/// may err a little, so only twice as many tokens prove another router.
pub(super) fn is_routed_here(sums: &SavingsSums) -> bool {
    let avoidable = sums[SavingsCounterKind::Within8] + sums[SavingsCounterKind::StoredElsewhere];
    avoidable / 2 <= sums.compared()
}

pub(super) fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}
