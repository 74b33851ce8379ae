//! What an engine can do, as its metrics and its routes report it.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use common_engine::{EngineIdentity, EngineRelease, KvConnector, RankHeaderApiGroup, TransferRole};

use crate::Engine;

/// SGLang's default.
const BOOTSTRAP_PORT: u16 = 8998;

impl Engine {
    /// The KV connector of a vLLM. Its metrics show NIXL and Mooncake. Its configuration shows any
    /// connector, but only in vLLM's development mode.
    pub fn connector(&self) -> KvConnector {
        let sample = self.load.load();
        let by_metrics = sample.as_ref().map(|sample| sample.connector);

        // A class of any name that has NIXL's metrics is derived from NIXL's.
        if by_metrics == Some(KvConnector::Nixl) {
            return KvConnector::Nixl;
        }
        let configured = self.process.lock().configured_connector;
        configured.or(by_metrics).unwrap_or_default()
    }

    /// False where a shared store may pass prompts on instead of NIXL. Given a `transfer_id`, a
    /// `MooncakeConnector` beside that store would keep each prompt's blocks until its timeout.
    pub fn takes_transfer_id(&self) -> bool {
        let has_store = self.last_load().is_some_and(|sample| sample.has_kv_store);
        !has_store || self.connector() == KvConnector::Nixl
    }

    pub fn version(&self) -> Option<String> {
        self.reported(|identity| identity.version.clone())
    }

    /// Whether both engines have the same version, or that of either is unknown.
    pub fn has_version_of(&self, other: &Self) -> bool {
        // Locking both engines at once could deadlock with the opposite comparison.
        let Some(own) = self.version() else {
            return true;
        };
        let is_same = other.reported(|identity| Some(*identity.version.as_ref()? == own));
        is_same.unwrap_or(true)
    }

    /// The port at which decode engines meet this prefill engine of SGLang. The operator's port comes
    /// before the reported one, because a port may be mapped.
    pub fn bootstrap_port(&self) -> u16 {
        let configured = self.endpoint.configured_bootstrap_port();
        configured
            .or_else(|| self.reported_bootstrap_port())
            .unwrap_or(BOOTSTRAP_PORT)
    }

    pub fn reported_bootstrap_port(&self) -> Option<u16> {
        self.reported(|identity| identity.bootstrap_port)
    }

    /// Empty if only the metrics tell the ranks. `None` until the engine has answered, which a busy SGLang may do late.
    pub fn reported_ranks(&self) -> Option<Range<u32>> {
        let process = self.process.lock();
        process.has_told_identity.then(|| process.present_ranks())
    }

    /// Whether the engine's metrics show LMCache, which finds its chunks by tokens and salt, whatever the adapter.
    pub fn mixes_adapters(&self) -> bool {
        self.last_load().is_some_and(|sample| sample.has_lmcache)
    }

    /// The rank behind the engine's address, if there is exactly one. It need not be 0.
    pub fn only_rank(&self) -> Option<u32> {
        match self.last_load()?.ranks[..] {
            [(rank, _)] => Some(rank),
            _ => None,
        }
    }

    /// `None` if the engine does not say. Only SGLang does.
    pub fn reported_role(&self) -> Option<TransferRole> {
        self.reported(|identity| identity.role)
    }

    /// The role by the endpoint's label. An endpoint with both roles has to serve whole requests.
    pub(crate) fn listed_role(&self) -> TransferRole {
        if self.endpoint.only_prefills() {
            TransferRole::Prefill
        } else if self.endpoint.role() == Some("decode") {
            TransferRole::Decode
        } else {
            TransferRole::Whole
        }
    }

    /// Whether the engine serves only half of a request, and the pool does not list it for that half.
    /// It then refuses what it gets.
    pub fn has_unlisted_role(&self) -> bool {
        self.reported_role()
            .is_some_and(|role| role != TransferRole::Whole && role != self.listed_role())
    }

    /// False if the engine's version is known to ignore `x-data-parallel-rank` on this route.
    pub fn obeys_rank_on(&self, route: RankHeaderApiGroup) -> bool {
        self.upgrade_for_ranks(route).is_none()
    }

    pub(crate) fn upgrade_for_ranks(&self, route: RankHeaderApiGroup) -> Option<EngineRelease> {
        self.reported(|identity| {
            identity
                .kind
                .upgrade_for_ranks(identity.version.as_ref()?, route)
        })
    }

    /// False if the engine's version is unknown.
    pub fn is_older_than(&self, release: EngineRelease) -> bool {
        let own = self.reported(|identity| EngineRelease::of(identity.version.as_ref()?));
        own.is_some_and(|own| own < release)
    }

    /// Takes the identity of an engine that is not polled.
    pub fn identified(&self, identity: EngineIdentity) {
        let mut process = self.process.lock();
        process.identity = Some(identity);
        process.has_told_identity = true;
        self.take_served_name(&mut process);
        drop(process);

        self.has_known_weights.store(true, Relaxed);
        self.shared.description_changed();
    }

    pub(crate) fn reported<T>(&self, read: impl FnOnce(&EngineIdentity) -> Option<T>) -> Option<T> {
        self.process.lock().identity.as_ref().and_then(read)
    }
}
