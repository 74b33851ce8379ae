//! Tries a vLLM's unknown KV connector at one prefill engine, before the others get such a request.
//!
//! Some connectors end their engine when `kv_transfer_params` lack a field. Engines with the same
//! version and model count as one set-up. A set-up has passed once an engine has computed a prompt,
//! and is not asked again if that engine ends instead. Pickers tell each other of their probes.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use common_engine::{EngineKind, KvConnector};
use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Engine, EngineId, Engines, PoolSnapshot};

/// An engine that lives for this long without an answer makes way for another probe.
const PROBE_TIME: Duration = Duration::from_secs(10);

/// Up to this many set-ups are remembered without an engine, because ended engines are replaced.
const SETUPS_KEPT: usize = 1_024;

#[derive(Default)]
pub(crate) struct ConnectorProbes {
    /// This picker sends prompts to prefill engines itself.
    pub(super) is_in_use: AtomicBool,
    by_setup: Mutex<HashMap<EngineSetupHash, ConnectorProbeStatus>>,
    /// By picker: the set-ups that it is trying, or that have ended an engine.
    closed_elsewhere: Mutex<HashMap<u64, Vec<EngineSetupHash>>>,
}

/// Equal for engines of the same version and model.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct EngineSetupHash(u64);

enum ConnectorProbeStatus {
    Running {
        process: EngineIncarnation,
        began: Instant,
        /// The requests that may have reached the engine.
        requests: u32,
    },
    Passed,
    EndedEngine(EngineIncarnation),
}

/// One run of an engine.
#[derive(Clone)]
struct EngineIncarnation {
    id: EngineId,
    engine: Weak<Engine>,
    run: u64,
}

impl Engine {
    /// Keeps only one engine of each set-up that has not been tried. Requests and pickers that begin a
    /// probe at the same time keep the same one.
    pub fn keep_one_for_each_probe(engines: &mut Vec<Arc<Self>>) {
        let is_untried = |engine: &Arc<Self>| {
            let probes = &engine.shared.connector_probes;
            let setup = engine.unknown_setup();
            setup.is_some_and(|setup| !probes.by_setup.lock().contains_key(&setup))
        };
        let mut untried = Vec::from_iter(engines.extract_if(.., |engine| is_untried(engine)));
        untried.sort_by_cached_key(|engine| {
            (
                engine.unknown_setup(),
                engine.is_likely_to_fail(),
                engine.id.address,
            )
        });
        untried.dedup_by_key(|engine| engine.unknown_setup());
        engines.extend(untried);
    }

    pub fn may_be_asked_for_prefill(&self) -> bool {
        let Some(setup) = self.unknown_setup() else {
            return !matches!(self.connector(), KvConnector::Incompatible(_));
        };

        let probes = &self.shared.connector_probes;
        match probes.by_setup.lock().get(&setup) {
            Some(ConnectorProbeStatus::Passed) => true,
            Some(ConnectorProbeStatus::Running { process, .. }) => process.id == self.id,
            Some(ConnectorProbeStatus::EndedEngine(_)) => false,
            None => {
                let closed = probes.closed_elsewhere.lock();
                !closed.values().any(|setups| setups.contains(&setup))
            }
        }
    }

    /// A request for prefill goes to the engine now.
    pub fn asked_for_prefill(self: &Arc<Self>) {
        let Some(setup) = self.unknown_setup() else {
            return;
        };
        let new_probe = ConnectorProbeStatus::Running {
            process: EngineIncarnation {
                id: self.id,
                engine: Arc::downgrade(self),
                run: self.process.lock().run,
            },
            began: Instant::now(),
            requests: 0,
        };

        let mut by_setup = self.shared.connector_probes.by_setup.lock();
        if let ConnectorProbeStatus::Running { requests, .. } =
            by_setup.entry(setup).or_insert(new_probe)
        {
            *requests += 1;
        }
    }

    /// The request has not reached the engine's connector, and so cannot end the engine.
    pub fn missed_prefill(&self) {
        let Some(setup) = self.unknown_setup() else {
            return;
        };

        let mut by_setup = self.shared.connector_probes.by_setup.lock();
        match by_setup.get_mut(&setup) {
            Some(ConnectorProbeStatus::Running { requests: 1, .. }) => {
                drop(by_setup.remove(&setup))
            }
            Some(ConnectorProbeStatus::Running { requests, .. }) => *requests -= 1,
            _ => {}
        }
    }

    pub fn answered_prefill(&self) {
        if let Some(setup) = self.unknown_setup() {
            let mut by_setup = self.shared.connector_probes.by_setup.lock();
            by_setup.insert(setup, ConnectorProbeStatus::Passed);
        }
    }

    /// The engine of this one's set-up that has ended during its probe.
    pub(super) fn ended_by_probe(&self) -> Option<EngineId> {
        let setup = self.unknown_setup()?;
        match self.shared.connector_probes.by_setup.lock().get(&setup)? {
            ConnectorProbeStatus::EndedEngine(process) => Some(process.id),
            _ => None,
        }
    }

    /// `None` unless this is a vLLM with an unknown connector.
    fn unknown_setup(&self) -> Option<EngineSetupHash> {
        if self.kind() != Some(EngineKind::Vllm) || self.connector() != KvConnector::Unknown {
            return None;
        }

        let models = self.models();
        let model = models.as_ref().and_then(|list| list.base_models().next());
        let mut hasher = DefaultHasher::new();
        (self.version(), model.map(|model| &model.id)).hash(&mut hasher);
        Some(EngineSetupHash(hasher.finish()))
    }
}

impl ConnectorProbes {
    pub(super) fn forget_departed(&self, snapshot: &PoolSnapshot) {
        if self.by_setup.lock().len() <= SETUPS_KEPT {
            return;
        }

        let present: HashSet<_> = snapshot
            .all()
            .filter_map(|engine| engine.unknown_setup())
            .collect();
        self.by_setup
            .lock()
            .retain(|setup, _| present.contains(setup));
    }

    /// Ends the probes whose engine has ended, or has outlived them.
    pub(super) fn judge(&self) {
        self.by_setup.lock().retain(|_, probe| match probe {
            ConnectorProbeStatus::Running { process, .. } if process.lives() == Some(false) => {
                *probe = ConnectorProbeStatus::EndedEngine(process.clone());
                true
            }
            ConnectorProbeStatus::Running { began, .. } => began.elapsed() < PROBE_TIME,
            // If the same process is back, it was only out of reach.
            ConnectorProbeStatus::EndedEngine(process) => process.lives() != Some(true),
            ConnectorProbeStatus::Passed => true,
        });
    }
}

impl EngineIncarnation {
    /// `None` if the engine has left the pool, and its record is gone.
    fn lives(&self) -> Option<bool> {
        let engine = self.engine.upgrade()?;
        let current = engine.process.lock();
        let is_same = current.run == self.run && !current.was_refused;
        drop(current);

        Some(is_same && (!engine.is_down() || engine.is_asleep()))
    }
}

impl Engines {
    /// This picker sends prompts to prefill engines itself, so a connector that cannot take them is a
    /// finding.
    pub fn check_connectors(&self) {
        self.shared.connector_probes.is_in_use.store(true, Relaxed);
    }

    /// The set-ups with which no other picker should begin a probe, in order.
    pub fn closed_setups(&self) -> Vec<u64> {
        let by_setup = self.shared.connector_probes.by_setup.lock();
        let mut setups: Vec<_> = by_setup
            .iter()
            .filter(|(_, probe)| !matches!(probe, ConnectorProbeStatus::Passed))
            .map(|(setup, _)| setup.0)
            .collect();
        setups.sort_unstable();
        setups
    }

    /// Takes another picker's [`closed_setups`](Self::closed_setups).
    pub fn take_closed_setups(&self, picker: u64, setups: &[u64]) {
        let mut by_picker = self.shared.connector_probes.closed_elsewhere.lock();
        if setups.is_empty() {
            by_picker.remove(&picker);
        } else {
            by_picker.insert(
                picker,
                setups.iter().copied().map(EngineSetupHash).collect(),
            );
        }
    }
}
