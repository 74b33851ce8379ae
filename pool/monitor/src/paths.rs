//! Paths that can fail while their engines work: a KV transfer between two engines, and one model of
//! a peer.
//!
//! | module | what |
//! |---|---|
//! | `evidence` | which part of a path is to blame, and when it is probed |
//! | `pair_wait` | which of SGLang's two engines keeps the other waiting |
//! | `expected_transfer` | whether a transfer has brought any tokens |
//! | `connector_probes` | whether vLLM's connector survives a request for prefill |
//! | `findings` | the verdicts in words |
//!
//! The endpoint picker and the Pick API also avoid P2P fetches that deliver nothing. The endpoint
//! picker avoids the failing models of a peer cluster too.

mod connector_probes;
mod evidence;
mod expected_transfer;
mod findings;
mod pair_wait;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use common_engine::EngineKind;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::connector_probes::ConnectorProbes;
use self::evidence::{BlamedPathPart, PathEvidence};
pub use self::evidence::{PathFault, TransferKind};
pub use self::expected_transfer::ExpectedTransfer;
pub use self::pair_wait::PairWait;
use crate::{Engine, EngineId, Engines, Outcome};

#[derive(Debug, Clone, Copy)]
pub enum Path<'a> {
    Transfer {
        kind: TransferKind,
        from: &'a Engine,
        to: &'a Engine,
    },
    /// All addresses of a peer share the path.
    PeerModel { peer: &'a Engine, model: &'a str },
}

/// The evidence of one pool.
#[derive(Default)]
pub(crate) struct PathHealth {
    evidence: Mutex<PathEvidence<EngineId>>,
    /// Lets requests skip the lock while no path fails.
    has_failures: AtomicBool,
}

impl<'a> Path<'a> {
    #[must_use]
    pub fn prefill(from: &'a Engine, to: &'a Engine) -> Self {
        let kind = TransferKind::Prefill;
        Self::Transfer { kind, from, to }
    }

    #[must_use]
    pub fn fetch(from: &'a Engine, to: &'a Engine) -> Self {
        let kind = TransferKind::Fetch;
        Self::Transfer { kind, from, to }
    }

    /// `None` unless `peer` is a peer and lists the model. Clients can invent any number of names.
    #[must_use]
    pub fn to_peer(peer: &'a Engine, model: &'a str) -> Option<Self> {
        let is_listed = peer.peer().is_some() && peer.lists(model) == Some(true);
        is_listed.then_some(Self::PeerModel { peer, model })
    }

    /// False while the path is avoided and no probe is due.
    #[must_use]
    pub fn is_usable(self) -> bool {
        let paths = self.paths();
        !paths.has_failures.load(Relaxed)
            || paths
                .evidence
                .lock()
                .is_usable(&self.part(), Instant::now())
    }

    /// A request takes the path. If the path is avoided, the request is its probe.
    pub fn taken(self) {
        let paths = self.paths();
        if paths.has_failures.load(Relaxed) {
            paths.update(|evidence| evidence.taken(&self.part(), Instant::now()));
        }
    }

    pub fn worked(self) {
        self.paths()
            .update(|evidence| evidence.worked(&self.part()));
    }

    /// `outcome` says how the request has fared on other paths.
    pub fn failed(self, fault: PathFault, outcome: Outcome) {
        let blamed = self
            .paths()
            .update(|evidence| evidence.failed(&self.part(), fault, outcome, Instant::now()));

        // SGLang's prefill and decode engines serve nothing without transfers.
        if let Self::Transfer { from, to, .. } = self {
            for engine in [from, to] {
                if blamed == Some(engine.id) && engine.kind() == Some(EngineKind::Sglang) {
                    engine.observe(|health, _| health.failures.blamed());
                }
            }
        }
    }

    fn part(self) -> BlamedPathPart<EngineId> {
        match self {
            Self::Transfer { kind, from, to } => BlamedPathPart::Pair {
                kind,
                from: from.id,
                to: to.id,
            },
            Self::PeerModel { peer, model } => BlamedPathPart::PeerModel {
                peer: peer.endpoint.name.clone(),
                model: model.to_owned(),
            },
        }
    }

    fn paths(self) -> &'a PathHealth {
        let (Self::Transfer { to: engine, .. } | Self::PeerModel { peer: engine, .. }) = self;
        &engine.shared.paths
    }
}

impl PathHealth {
    /// The engine has restarted or was down, so the failures of its paths say nothing any more.
    pub(crate) fn forget(&self, engine: EngineId) {
        self.update(|evidence| evidence.forget(|other| other == engine));
    }

    fn update<T>(&self, change: impl FnOnce(&mut PathEvidence<EngineId>) -> T) -> T {
        let mut evidence = self.evidence.lock();
        let result = change(&mut evidence);
        self.has_failures.store(evidence.has_failures(), Relaxed);
        result
    }
}

impl Engines {
    /// The number of pairs, engines' transfers and peers' models that get only probes.
    pub fn avoided_paths(&self) -> usize {
        let verdicts = self.shared.paths.evidence.lock().verdicts();
        verdicts.iter().filter(|verdict| verdict.is_avoided).count()
    }

    /// Drops old evidence and that of engines which have left the pool, and ends connectors' probes.
    pub(crate) fn judge_paths(&self) {
        let snapshot = self.current();
        self.shared.paths.update(|evidence| {
            evidence.expire(Instant::now());
            evidence.forget(|engine| snapshot.get(engine).is_none());
        });
        self.shared.connector_probes.judge();
        self.shared.connector_probes.forget_departed(&snapshot);
    }
}
