//! How saturated a pool is, for requests that may be shed.

use pool_load::{Load, Policy, share};

use crate::candidate::Candidate;
use crate::cost::mean;

/// The mean saturation, 0 to 1, of the endpoints whose load is known; 0 if none
/// is. It is 1 exactly when each of them is saturated: one endpoint with a long
/// queue cannot stand for others that have capacity.
pub(crate) fn of_pool(limits: &Policy, candidates: &[Candidate]) -> f64 {
    let loads = candidates
        .iter()
        .filter_map(|candidate| candidate.load.as_ref());
    mean(loads.map(|load| of_one(limits, load)))
}

/// How near an endpoint is to its limits; 1: it is beyond one of them.
fn of_one(limits: &Policy, load: &Load) -> f64 {
    // An endpoint exactly at a limit is not saturated yet.
    const NEARLY: f64 = 1.0 - f64::EPSILON;

    if limits.is_saturated(load) {
        return 1.0;
    }

    let waiting = f64::from(load.queued()) / (f64::from(limits.saturated_waiting) + 1.0);
    let kv = if limits.saturated_kv_usage > 0.0 {
        share(load.kv_usage) / limits.saturated_kv_usage
    } else {
        0.0
    };
    waiting.max(kv).min(NEARLY)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(waiting: u32, kv_usage: f64) -> Candidate {
        Candidate {
            load: Some(Load {
                waiting,
                running: 0,
                kv_usage,
                ..Load::default()
            }),
            ..Candidate::default()
        }
    }

    fn of(candidates: &[Candidate]) -> f64 {
        of_pool(&Policy::default(), candidates)
    }

    #[test]
    fn saturation_thresholds_match_the_inference_extension() {
        assert!(of(&[busy(5, 0.8)]) < 1.0);
        assert_eq!(of(&[busy(6, 0.0)]), 1.0);
        assert_eq!(of(&[busy(0, 0.81)]), 1.0);
    }

    #[test]
    fn pool_is_not_saturated_while_one_endpoint_has_capacity() {
        let mut pool = vec![busy(1_000, 1.0); 7];
        pool.push(busy(0, 0.0));
        assert_eq!(of(&pool), 7.0 / 8.0);
        pool.pop();
        assert_eq!(of(&pool), 1.0);
    }

    #[test]
    fn saturation_ignores_endpoints_of_unknown_load() {
        assert_eq!(of(&[Candidate::default()]), 0.0);
        assert_eq!(of(&[Candidate::default(), busy(9, 0.0)]), 1.0);
        assert_eq!(of(&[]), 0.0);
    }
}
