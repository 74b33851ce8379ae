//! Gateways that lead back to themselves, through endpoints or peers.
//!
//! A gateway may be another's endpoint. Its answer at `/health` names the gateways on its shortest way to
//! an engine. A gateway that finds itself among them does not count that endpoint for its own health, so a
//! loop without engines cannot keep itself healthy.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level};
use hashbrown::HashMap;
use http::{HeaderMap, HeaderName, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Cause, Engine, EngineId, Engines, PoolSnapshot};

/// In an answer at `/health`: the [`GatewayChain`] from an engine to the gateway that answers.
pub const GATEWAYS_HEADER: HeaderName = HeaderName::from_static("x-kvatlas-gateways");

/// Four tiers in each of two clusters.
const GATEWAYS_MAX: usize = 8;

/// How long a refused request stays a finding.
const FINDING_TTL: Duration = Duration::from_secs(5 * 60);

/// Gateways in a row, by the random ids of their processes. As text the ids are hexadecimal, with commas
/// between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayChain(Vec<u64>);

/// Why a gateway cannot join a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoopError {
    #[error("has come back to a gateway that it had passed")]
    Returned,
    #[error("has passed {GATEWAYS_MAX} gateways")]
    TooLong,
}

#[derive(Default)]
pub(crate) struct LoopEvidence {
    /// Has only the endpoints that are gateways.
    chains: Mutex<HashMap<EngineId, GatewayChain>>,
    last_refusal: Mutex<Option<(LoopError, Instant)>>,
}

impl GatewayChain {
    /// Skips anything that is no id.
    #[must_use]
    pub fn read(text: &str) -> Self {
        let words = text.split(',');
        let ids = words.filter_map(|word| u64::from_str_radix(word.trim(), 16).ok());
        Self(ids.take(GATEWAYS_MAX).collect())
    }

    fn with(mut self, gateway: u64) -> Result<Self, LoopError> {
        if self.0.contains(&gateway) {
            return Err(LoopError::Returned);
        }
        if self.0.len() >= GATEWAYS_MAX {
            return Err(LoopError::TooLong);
        }

        self.0.push(gateway);
        Ok(self)
    }
}

impl fmt::Display for GatewayChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for id in &self.0 {
            write!(f, "{separator}{id:x}")?;
            separator = ",";
        }
        Ok(())
    }
}

impl Engines {
    /// Adds this gateway to those that a request has passed. An error becomes a finding.
    pub fn join_chain(&self, passed: GatewayChain) -> Result<GatewayChain, LoopError> {
        passed.with(self.shared.id).inspect_err(|error| {
            *self.shared.loops.last_refusal.lock() = Some((*error, Instant::now()));
        })
    }

    /// The shortest chain from an engine that answers to this gateway. `None` if there is no such engine,
    /// here or at a peer.
    pub fn chain_from_engine(&self) -> Option<GatewayChain> {
        // Failed requests alone must not take the gateway out of its load balancer.
        let works = |engine: &Engine| engine.answers() && engine.cause() != Some(Cause::Unhealthy);
        let has_engines = |engine: &Engine| {
            engine.peer().is_none() || engine.mean_load("").is_some_and(|load| load.ranks > 0)
        };

        self.current()
            .destinations()
            .filter(|engine| works(engine) && has_engines(engine))
            .filter_map(|engine| engine.chain().with(self.shared.id).ok())
            .min_by_key(|chain| chain.0.len())
    }

    pub(crate) fn loop_finding(&self) -> Option<Finding> {
        let snapshot = self.current();
        let seen = if let Some(engine) = snapshot.engines.iter().find(|engine| engine.leads_back())
        {
            let name = &engine.endpoint.name;
            format!("the endpoint {name} is a gateway that sends its requests back to this one")
        } else {
            let (error, refused_at) = (*self.shared.loops.last_refusal.lock())?;
            if refused_at.elapsed() >= FINDING_TTL {
                return None;
            }
            format!("a request {error}, and was rejected with 508")
        };

        Some(Finding {
            level: Level::Error,
            kind: FindingKind::GatewayLoop,
            subject: "gateways in a circle".to_owned(),
            seen,
            expected: "endpoints that lead to engines".to_owned(),
            fix:
                "remove the endpoint that leads back; gateways that help each other out list each \
                     other with --peer"
                    .to_owned(),
        })
    }
}

impl Engine {
    /// Takes the endpoint's answer to a health check.
    pub(crate) fn note_chain(&self, status: StatusCode, headers: &HeaderMap) {
        let value = headers.get(GATEWAYS_HEADER);

        // A proxy's error lacks the header.
        if value.is_some() || status.is_success() {
            self.is_gateway.store(value.is_some(), Relaxed);
        }

        let mut chains = self.shared.loops.chains.lock();
        match value.and_then(|value| value.to_str().ok()) {
            Some(text) => chains.insert(self.id, GatewayChain::read(text)),
            None => chains.remove(&self.id),
        };
    }

    /// Whether the endpoint is a gateway whose nearest engine is behind this gateway.
    pub(super) fn leads_back(&self) -> bool {
        self.chain().0.contains(&self.shared.id)
    }

    /// Empty for a real engine.
    fn chain(&self) -> GatewayChain {
        if let Some(peer) = self.peer() {
            return GatewayChain(Vec::from_iter(peer.gateway_id()));
        }

        let chains = self.shared.loops.chains.lock();
        chains.get(&self.id).cloned().unwrap_or_default()
    }
}

impl LoopEvidence {
    pub(crate) fn forget_departed(&self, snapshot: &PoolSnapshot) {
        self.chains
            .lock()
            .retain(|id, _| snapshot.get(*id).is_some());
    }
}
