//! What the stand-ins of one run share: the clock, the active faults and the traces.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::faults::{Fault, FaultKind, Part};
use crate::fleet::Role;
use crate::scenario::Scenario;
use crate::trace::Trace;

/// The gateways get to know their engines and peers before a scenario's time begins.
const STARTUP_TIME: Duration = Duration::from_secs(1);

pub(crate) struct World {
    pub(crate) scenario: Scenario,
    /// By the request's number.
    pub(crate) traces: Mutex<BTreeMap<usize, Trace>>,
    /// The halves of SGLang's requests that have done their step, by bootstrap room.
    pub(crate) rooms: watch::Sender<BTreeSet<(u64, Role)>>,
    faults: watch::Sender<Vec<Fault>>,
    origin: Instant,
}

impl World {
    pub(crate) fn new(scenario: Scenario) -> Self {
        Self {
            scenario,
            traces: Mutex::default(),
            rooms: watch::Sender::default(),
            faults: watch::Sender::default(),
            origin: Instant::now() + STARTUP_TIME,
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(crate) async fn sleep_until(&self, time: Duration) {
        sleep_until(self.origin + time).await;
    }

    pub(crate) fn trace(&self, request: usize) -> MappedMutexGuard<'_, Trace> {
        MutexGuard::map(self.traces.lock(), |traces| {
            traces.get_mut(&request).unwrap()
        })
    }

    pub(crate) fn log(&self, request: usize, text: String) {
        self.trace(request).log.push((self.now(), text));
    }

    pub(crate) async fn inject(&self, fault: Fault) {
        self.sleep_until(fault.begins_at).await;
        self.faults.send_modify(|active| active.push(fault));

        if let Some(heals_at) = fault.heals_at {
            self.sleep_until(heals_at).await;
            self.faults
                .send_modify(|active| active.retain(|other| *other != fault));
        }
    }

    pub(crate) fn heal_all(&self) {
        self.faults.send_modify(Vec::clear);
    }

    pub(crate) fn has(&self, part: Part, kind: FaultKind) -> bool {
        let active = self.faults.borrow();
        active
            .iter()
            .any(|fault| fault.kind == kind && fault.affects(part, &self.scenario.fleet))
    }

    pub(crate) fn is_silent(&self, part: Part) -> bool {
        self.has(part, FaultKind::Frozen) || self.has(part, FaultKind::SilentLink)
    }

    /// Waits for a condition on the faults.
    pub(crate) async fn until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.faults.subscribe().changed().await.unwrap();
        }
    }

    /// Suspends `work` whenever a condition on the faults holds.
    pub(crate) async fn suspended_while<T>(
        &self,
        holds: impl Fn() -> bool,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        loop {
            self.until(|| !holds()).await;
            tokio::select! {
                biased;
                () = self.until(&holds) => {}
                result = &mut work => return result,
            }
        }
    }
}
