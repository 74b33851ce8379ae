//! Step 2: finds the engines and peers that may serve a request.
//!
//! ```text
//!  pool ─▶ rules ─▶ eligible_set ─▶ shortlist ─▶ clusters ─▶ Shortlist ┄ scoring ┄▶ Eligible
//!          which     cached in       a few of     here, or
//!          engines   a large pool    many         at a peer
//! ```
//! `rules.rs` says how to add a filter.

mod capacity;
mod clusters;
mod eligible_set;
mod p2p_sources;
mod rules;
mod shortlist;

use std::sync::Arc;

use router_cost::Policy;
use router_monitor::{Engine, Engines};
use router_openai::{Refused, RefusedKind};

use self::capacity::CapacityCounter;
use self::clusters::ClusterFilter;
use self::eligible_set::EligibleSets;
use self::p2p_sources::DrainedSources;
use crate::PickerSettings;
use crate::admit::{Admitted, Capacity};
use crate::history::History;
use crate::request::Requirements;

pub use p2p_sources::EngineUse;
pub(crate) use p2p_sources::{can_fetch, can_serve};
pub(crate) use shortlist::{Eligible, Shortlist};

pub(crate) struct Filter {
    engines: Arc<Engines>,
    history: Arc<History>,
    sets: EligibleSets,
    clusters: ClusterFilter,
    drained_sources: DrainedSources,
    policy: Policy,
}

impl Filter {
    pub(crate) fn new(
        settings: &PickerSettings,
        engines: &Arc<Engines>,
        history: &Arc<History>,
    ) -> Self {
        Self {
            engines: Arc::clone(engines),
            history: Arc::clone(history),
            sets: EligibleSets::new(Arc::clone(engines)),
            clusters: ClusterFilter::new(settings, Arc::clone(engines)),
            drained_sources: DrainedSources::new(&settings.fetch, Arc::clone(&history.in_flight)),
            policy: settings.policy,
        }
    }

    /// Refuses a request that no engine and no peer may serve.
    pub(crate) fn shortlist<'a>(
        &'a self,
        request: &'a Admitted<'_>,
    ) -> Result<Shortlist<'a>, Refused> {
        let conversation = request.hashes.conversation;
        let mut shortlist =
            Shortlist::new(self, &request.roster, &request.requirements, conversation)?;

        shortlist.add_adapter_users(&request.parsed);
        shortlist.add_recent_recipients(&request.hashes);
        Ok(shortlist)
    }

    /// How many more requests with these requirements the engines and peers take. In a large pool,
    /// capacity beyond `enough` requests may be left out.
    pub(crate) fn capacity(&self, requirements: &Requirements, enough: usize) -> Capacity {
        let roster = self.engines.of_pool(requirements.pool);
        let counter = CapacityCounter {
            in_flight: &self.history.in_flight,
            limits: &self.policy,
            enough,
        };

        match Shortlist::new(self, &roster, requirements, None) {
            Ok(shortlist) => counter.count(&shortlist, &requirements.model),
            // The request waits, because an endpoint may still become ready.
            Err(refused) if roster.engines.is_empty() && refused.kind != RefusedKind::Forbidden => {
                Capacity::NONE
            }
            // The request need not wait to be refused.
            Err(_) => Capacity::UNLIMITED,
        }
    }

    pub(crate) fn use_of(&self, engine: &Engine) -> EngineUse {
        self.drained_sources.use_of(engine)
    }
}
