//! Writes the annotation by which a ReplicaSet chooses the pods that it removes. The lowest value goes
//! first, and a pod without the annotation counts as 0.
//!
//! Every patch wakes all watchers of the pod, so Kubernetes advises against frequent updates. A pod is
//! therefore patched only if its value is far off, and a round has a limit of patches. The values are
//! compared with the watched pods, so a restart of the picker repeats no patch.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::core::DynamicObject;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::follow::{WatchFailure, with_timeout};
use crate::manifest::{DELETION_COST, ResourceName};
use crate::source::SourceError;

/// The most patches in one round.
const PATCHES_MAX: usize = 30;
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The annotation counts thousands of tokens.
const TOKENS_PER_UNIT: u64 = 1_000;

/// A smaller change, as a share of the larger value, is not worth a patch.
const CHANGE_MIN: f64 = 0.25;

/// What the pool loses if a pod is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionCost {
    /// An operator has drained it, so it goes first.
    Drained,
    /// No engine in it is up, so it goes next.
    NotUp,
    /// The tokens that its conversations would compute again.
    Tokens(u64),
    /// The same from a picker that may not know all conversations. It lowers no annotation.
    TokensAtLeast(u64),
}

/// The costs of the pods that this picker annotates, by `namespace/name`. Each value that is sent
/// starts one round of patches, so the sender sets the rate.
pub type DeletionCosts = BTreeMap<String, DeletionCost>;

impl DeletionCost {
    fn annotation(self) -> i32 {
        match self {
            Self::Drained => -2,
            Self::NotUp => -1,
            Self::Tokens(tokens) | Self::TokensAtLeast(tokens) => {
                i32::try_from(tokens / TOKENS_PER_UNIT).unwrap_or(i32::MAX)
            }
        }
    }

    /// How far the annotation is off, as a share of the larger value. `None` if it is good enough.
    fn error_of(self, annotated: i32) -> Option<f64> {
        let wanted = self.annotation();
        if wanted == annotated || (matches!(self, Self::TokensAtLeast(_)) && wanted < annotated) {
            return None;
        }
        if wanted < 0 || annotated < 0 {
            return Some(f64::INFINITY);
        }

        // A change by one unit may be only rounding.
        let change = wanted.abs_diff(annotated);
        let share = f64::from(change) / f64::from(wanted.max(annotated));
        (change > 1 && share > CHANGE_MIN).then_some(share)
    }
}

struct PodPatch {
    pod: String,
    annotation: i32,
}

struct FailedPatch {
    pod: String,
    reason: String,
}

/// Runs at most one round at a time.
pub(super) struct CostWriter {
    wanted: Option<watch::Receiver<DeletionCosts>>,
    round: JoinSet<Result<(), FailedPatch>>,
    /// A round ends at its first failure. That pod comes last in the next one, so that it cannot keep
    /// the others from being patched.
    failed_pod: Option<String>,
    pub(super) error: Option<SourceError>,
}

pub(super) enum PatchRoundEvent {
    RoundDue,
    RoundEnded,
}

impl CostWriter {
    pub(super) fn new(wanted: Option<watch::Receiver<DeletionCosts>>) -> Self {
        Self {
            wanted,
            round: JoinSet::new(),
            failed_pod: None,
            error: None,
        }
    }

    /// Never completes while no round runs and no costs are sent. Safe to cancel.
    pub(super) async fn next(&mut self) -> PatchRoundEvent {
        if let Some(Ok(result)) = self.round.join_next().await {
            self.note(result);
            return PatchRoundEvent::RoundEnded;
        }

        if let Some(wanted) = &mut self.wanted
            && wanted.changed().await.is_ok()
        {
            return PatchRoundEvent::RoundDue;
        }
        std::future::pending().await
    }

    /// `annotated` has the pods that can be patched, each with its present value.
    pub(super) fn start_round<'a>(
        &mut self,
        pods: Api<DynamicObject>,
        annotated: impl Iterator<Item = (&'a ResourceName, i32)>,
    ) {
        if let Some(wanted) = &self.wanted {
            let patches = due_patches(&wanted.borrow(), annotated, self.failed_pod.as_deref());
            self.round.spawn(send(pods, patches));
        }
    }

    /// Logs only the first of several failed rounds.
    fn note(&mut self, result: Result<(), FailedPatch>) {
        let Err(FailedPatch { pod, reason }) = result else {
            self.failed_pod = None;
            self.error = None;
            return;
        };

        self.failed_pod = Some(pod);
        if self.error.is_none() {
            tracing::warn!(reason, "the deletion costs of pods cannot be written");
            self.error = Some(SourceError::new("deletion costs of pods", reason));
        }
    }
}

/// The annotations that are furthest off come first.
fn due_patches<'a>(
    wanted: &DeletionCosts,
    annotated: impl Iterator<Item = (&'a ResourceName, i32)>,
    failed_pod: Option<&str>,
) -> Vec<PodPatch> {
    let mut due = Vec::new();
    for (pod, annotation) in annotated {
        if let Some(cost) = wanted.get(&pod.to_string())
            && let Some(error) = cost.error_of(annotation)
        {
            let has_failed = failed_pod == Some(pod.name.as_str());
            let urgency = if has_failed { 0.0 } else { error };
            let patch = PodPatch {
                pod: pod.name.clone(),
                annotation: cost.annotation(),
            };
            due.push((urgency, patch));
        }
    }

    due.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    let patches = due.into_iter().map(|(_, patch)| patch);
    patches.take(PATCHES_MAX).collect()
}

async fn send(pods: Api<DynamicObject>, patches: Vec<PodPatch>) -> Result<(), FailedPatch> {
    let params = PatchParams::default();

    for PodPatch { pod, annotation } in patches {
        let annotations = json!({DELETION_COST: annotation.to_string()});
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));

        let reason = match with_timeout(PATCH_TIMEOUT, pods.patch(&pod, &params, &patch)).await {
            // The pod may have been deleted meanwhile.
            Ok(_) | Err(WatchFailure::Absent | WatchFailure::Gone) => continue,
            Err(WatchFailure::Forbidden(message)) => format!(
                "{message}; grant patch on pods, as the chart's modelServers.deletionCost does, or \
                 turn epp.pool.deletion_cost off"
            ),
            Err(WatchFailure::Other(message)) => {
                format!("the patch of {pod} has failed: {message}")
            }
        };
        return Err(FailedPatch { pod, reason });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::DeletionCost::{Drained, NotUp, Tokens, TokensAtLeast};
    use super::*;

    #[test]
    fn deletion_cost_is_patched_only_on_a_significant_change() {
        for (annotated, cost, patched) in [
            (0, Tokens(0), None),
            (0, Tokens(1_999), None),
            (0, Tokens(2_000), Some(2)),
            (100, Tokens(80_000), None),
            (100, Tokens(130_000), None),
            (100, Tokens(70_000), Some(70)),
            (100, Tokens(140_000), Some(140)),
            (100, TokensAtLeast(0), None),
            (100, TokensAtLeast(140_000), Some(140)),
            (100, NotUp, Some(-1)),
            (-1, Drained, Some(-2)),
            (-2, Drained, None),
            (-1, TokensAtLeast(0), Some(0)),
            (i32::MIN, Tokens(u64::MAX), Some(i32::MAX)),
            (i32::MAX, Tokens(u64::MAX), None),
        ] {
            let found = cost.error_of(annotated).map(|_| cost.annotation());

            assert_eq!(found, patched, "{annotated} {cost:?}");
        }
    }

    #[test]
    fn deletion_cost_patches_go_by_largest_error_and_defer_a_failed_pod() {
        let pod = |number: usize| ResourceName {
            namespace: "llm".to_owned(),
            name: number.to_string(),
        };
        let pods: Vec<_> = (0..100).map(pod).collect();
        let mut wanted: DeletionCosts = pods
            .iter()
            .map(|pod| (pod.to_string(), Tokens(20_000)))
            .collect();
        wanted.insert("llm/50".to_owned(), Tokens(0));
        wanted.insert("llm/99".to_owned(), Drained);

        let first_two = |failed_pod| {
            let patches = due_patches(&wanted, pods.iter().map(|pod| (pod, 10)), failed_pod);
            assert_eq!(patches.len(), PATCHES_MAX);
            [patches[0].pod.clone(), patches[1].pod.clone()]
        };
        assert_eq!(first_two(None), ["99", "50"]);
        assert_eq!(first_two(Some("99")), ["50", "0"]);
    }
}
