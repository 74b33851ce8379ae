//! Shares of sums, and when they say enough.

use super::tally::{Sum, Sums};

/// With fewer requests, a few conversations decide every share.
pub(super) const REQUESTS_MIN: u64 = 30;

/// Whether the reported requests can account for the avoidable tokens that events show. The sample
/// may err a little, so only twice as many tokens prove another router.
pub(super) fn is_routed_here(sums: &Sums) -> bool {
    let avoidable = sums[Sum::Within8] + sums[Sum::StoredElsewhere];
    avoidable / 2 <= sums.compared()
}

pub(super) fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}
