//! The metrics of the client for scorers.

use std::sync::Arc;

use common_server::metrics::{Counter, Gauge, Registry};

/// Counts of one [`Scorers`](crate::Scorers).
#[derive(Debug)]
pub struct ScorerStats {
    pub requests: Counter,
    pub hedges: Counter,
    pub hedges_won: Counter,
    pub failovers: Counter,
    pub left_out: Counter,
    pub recorded: Counter,
    pub records_lost: Counter,
    pub other_pickers: Gauge,
    pub other_pickers_requests: Gauge,
    pub registry: Arc<Registry>,
}

impl Default for ScorerStats {
    fn default() -> Self {
        let mut all = Registry::default();
        Self {
            requests: all.declare(
                "kvatlas_epp_scorer_requests",
                "Queries sent to scorers, including hedges and retries",
            ),
            hedges: all.declare(
                "kvatlas_epp_scorer_hedges",
                "Hedged queries, sent to a second scorer because the first was slow",
            ),
            hedges_won: all.declare(
                "kvatlas_epp_scorer_hedges_won",
                "Hedged queries that finished before the original",
            ),
            failovers: all.declare(
                "kvatlas_epp_scorer_failovers",
                "Requests to another scorer because one failed or kept silent",
            ),
            left_out: all.declare(
                "kvatlas_epp_scorers_left_out",
                "Times that a scorer was temporarily ejected",
            ),
            recorded: all.declare(
                "kvatlas_epp_routes_recorded",
                "Routes recorded through a scorer",
            ),
            records_lost: all.declare(
                "kvatlas_epp_routes_lost",
                "Routes that no scorer took in time",
            ),
            other_pickers: all.declare(
                "kvatlas_epp_other_pickers",
                "Other pickers of the pool that this one hears through the live view",
            ),
            other_pickers_requests: all.declare(
                "kvatlas_epp_other_pickers_requests",
                "In-flight requests of other pickers, as this picker counts them",
            ),
            registry: all.into(),
        }
    }
}
