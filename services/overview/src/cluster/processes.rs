//! The processes of the cluster, and what has become of those that have gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use common_live::{DEPARTED_TTL, LiveViewHub, StatusSections};
use parking_lot::Mutex;

use super::status::{LifecyclePhase, ProcessDescription, Status};

/// A process whose stream has broken gets this long to join again before it counts as vanished.
const REJOIN_GRACE: Duration = Duration::from_secs(3);

/// How long a process is listed after it has left in order.
const LEFT_TTL: Duration = Duration::from_secs(120);

/// In the order of their roles and names.
pub(crate) struct Processes(Vec<ClusterProcess>);

pub(crate) struct ClusterProcess {
    /// The last one, if the process has gone.
    pub(crate) status: Status,
    pub(crate) state: ProcessState,
    /// `None` while the process is there.
    pub(crate) gone_for: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Starting,
    Ready,
    NotReady,
    Stopping,
    /// Its stream has just broken.
    Reconnecting,
    /// It has ended after a signal, as in a rollout.
    Left,
    /// It has died, or is cut off.
    Vanished,
    /// It had vanished, and another process of its role has started since.
    Replaced,
}

impl ProcessState {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Stopping => "stopping",
            Self::Reconnecting => "reconnecting",
            Self::Left => "left",
            Self::Vanished => "vanished",
            Self::Replaced => "replaced",
        }
    }
}

/// The process for which a scorer answers a request. It is an extension of that request.
#[derive(Clone)]
pub(crate) struct AskingProcess {
    pub(crate) id: u64,
    /// Newer than the one that it has published.
    pub(crate) status: Option<Status>,
}

/// The decoded statuses of a hub's processes.
#[derive(Default)]
pub(crate) struct DecodedProcessStatusCache {
    decoded: Mutex<BTreeMap<u64, (StatusSections, Status)>>,
}

impl DecodedProcessStatusCache {
    /// The hub's processes, except those with these `ids`.
    pub(crate) fn except(&self, hub: &LiveViewHub, ids: &[u64]) -> Vec<ClusterProcess> {
        let known = hub.processes();
        let known_ids: BTreeSet<_> = known.iter().map(|process| process.id).collect();

        let mut decoded = self.decoded.lock();
        decoded.retain(|id, _| known_ids.contains(id));

        let mut processes = Vec::new();
        for process in known {
            if ids.contains(&process.id) {
                continue;
            }
            let Some(status) = Status::decode(&process.status, decoded.get(&process.id)) else {
                continue;
            };

            decoded.insert(process.id, (process.status, status.clone()));
            processes.push(match process.departure {
                Some(end) => ClusterProcess::gone(status, end.at.elapsed(), end.is_orderly),
                None => ClusterProcess::present(status),
            });
        }
        processes
    }
}

impl ClusterProcess {
    pub(crate) fn present(status: Status) -> Self {
        let state = match status.process.phase {
            LifecyclePhase::Starting => ProcessState::Starting,
            LifecyclePhase::Ready => ProcessState::Ready,
            LifecyclePhase::NotReady => ProcessState::NotReady,
            LifecyclePhase::Stopping => ProcessState::Stopping,
        };
        Self {
            status,
            state,
            gone_for: None,
        }
    }

    fn gone(status: Status, gone_for: Duration, is_orderly: bool) -> Self {
        // A process that takes too long to stop is killed, but somebody has wanted it to end.
        let state = if is_orderly || status.process.phase == LifecyclePhase::Stopping {
            ProcessState::Left
        } else if gone_for < REJOIN_GRACE {
            ProcessState::Reconnecting
        } else {
            ProcessState::Vanished
        };
        Self {
            status,
            state,
            gone_for: Some(gone_for),
        }
    }

    pub(crate) fn identity(&self) -> &ProcessDescription {
        &self.status.process.identity
    }

    /// Whether this process can have been started in place of one that has vanished at the Unix time
    /// `vanished_at_ms`. A restart under the same name may come before the scorer notices the loss.
    fn succeeds(&self, vanished: &ProcessDescription, vanished_at_ms: u64) -> bool {
        let own = self.identity();
        own.role == vanished.role
            && own.started_at_ms > vanished.started_at_ms
            && (own.name == vanished.name || own.started_at_ms >= vanished_at_ms)
    }
}

impl Processes {
    pub(crate) fn new(processes: Vec<ClusterProcess>) -> Self {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        Self::at(processes, now_ms)
    }

    fn at(mut processes: Vec<ClusterProcess>, now_ms: u64) -> Self {
        processes.sort_by_cached_key(|process| {
            let identity = process.identity().clone();
            (identity.role, identity.name, identity.started_at_ms)
        });
        mark_replaced(&mut processes, now_ms);

        processes.retain(|process| match (process.state, process.gone_for) {
            (_, None) => true,
            (ProcessState::Left, Some(gone_for)) => gone_for < LEFT_TTL,
            (_, Some(gone_for)) => gone_for < DEPARTED_TTL,
        });
        Self(processes)
    }

    pub(crate) fn all(&self) -> &[ClusterProcess] {
        &self.0
    }

    pub(crate) fn present(&self) -> impl Iterator<Item = &ClusterProcess> {
        self.0.iter().filter(|process| process.gone_for.is_none())
    }
}

/// Each new process replaces at most one that has vanished.
fn mark_replaced(processes: &mut [ClusterProcess], now_ms: u64) {
    let mut vanished: Vec<_> = (0..processes.len())
        .filter(|index| {
            let state = processes[*index].state;
            matches!(state, ProcessState::Vanished | ProcessState::Reconnecting)
        })
        .collect();
    vanished.sort_by_key(|index| std::cmp::Reverse(processes[*index].gone_for));

    // A process that was restarted in order stands for itself, and not for another that is missing.
    let is_restart = |process: &ClusterProcess| {
        let name = &process.identity().name;
        processes.iter().any(|left| {
            left.state == ProcessState::Left
                && left.identity().name == *name
                && process.succeeds(left.identity(), 0)
        })
    };
    let restarts: Vec<_> = processes.iter().map(is_restart).collect();

    let mut successors = BTreeSet::new();
    for needs_same_name in [true, false] {
        vanished.retain(|index| {
            let identity = processes[*index].identity();
            let gone_ms = processes[*index].gone_for.unwrap_or_default().as_millis() as u64;

            let candidates = processes.iter().enumerate().filter(|(other, process)| {
                let has_same_name = process.identity().name == identity.name;
                !successors.contains(other)
                    && (has_same_name || !(needs_same_name || restarts[*other]))
                    && process.succeeds(identity, now_ms.saturating_sub(gone_ms))
            });
            let earliest = candidates.min_by_key(|(_, process)| process.identity().started_at_ms);
            let Some((successor, _)) = earliest else {
                return true;
            };

            successors.insert(successor);
            processes[*index].state = ProcessState::Replaced;
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::status::tests::status;
    use ProcessState::{Left, Ready, Reconnecting, Replaced, Vanished};

    const NOW_S: u64 = 10_000;

    fn started(role: &str, name: &str, seconds_ago: u64) -> ClusterProcess {
        ClusterProcess::present(status(role, name, (NOW_S - seconds_ago) * 1_000))
    }

    fn gone(name: &str, seconds_ago: u64, is_orderly: bool) -> ClusterProcess {
        let status = status("gateway", name, 0);
        ClusterProcess::gone(status, Duration::from_secs(seconds_ago), is_orderly)
    }

    fn states(processes: Vec<ClusterProcess>) -> Vec<ProcessState> {
        let processes = Processes::at(processes, NOW_S * 1_000);
        processes.0.iter().map(|process| process.state).collect()
    }

    #[test]
    fn departed_process_stays_listed_for_a_limited_time() {
        let recent = vec![gone("a", 1, false), gone("b", 9, false), gone("c", 9, true)];
        assert_eq!(states(recent), [Reconnecting, Vanished, Left]);

        let old = vec![
            gone("a", 899, false),
            gone("b", 900, false),
            gone("c", 120, true),
        ];
        assert_eq!(states(old), [Vanished]);
    }

    #[test]
    fn only_a_new_process_of_the_same_role_replaces_a_vanished_one() {
        let beside = |process| states(vec![gone("a", 60, false), process])[0];

        assert_eq!(beside(started("gateway", "b", 30)), Replaced);
        assert_eq!(beside(started("gateway", "b", 61)), Vanished);
        assert_eq!(beside(started("scorer", "b", 30)), Vanished);
        assert_eq!(beside(started("gateway", "a", 61)), Replaced);
    }

    #[test]
    fn the_restart_of_one_process_does_not_hide_the_loss_of_another() {
        let processes = vec![
            gone("a", 90, false),
            gone("b", 40, true),
            started("gateway", "b", 30),
        ];
        assert_eq!(states(processes), [Vanished, Left, Ready]);
    }

    #[test]
    fn new_process_replaces_one_vanished_process_preferring_the_same_name() {
        let processes = vec![
            gone("a", 90, false),
            gone("b", 60, false),
            started("gateway", "b", 30),
        ];
        assert_eq!(states(processes), [Vanished, Replaced, Ready]);
    }
}
