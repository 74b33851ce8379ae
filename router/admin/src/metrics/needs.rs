//! The metrics for autoscalers, by pool, model and role.

use common_server::metrics::{Scrape, ScrapedMetric, label_value};
use router_decision::ModelNeed;

pub(super) fn read(scrape: &mut Scrape, needs: &[ModelNeed]) {
    let by_model = |metric: &mut ScrapedMetric, value: fn(&ModelNeed) -> f64| {
        for need in needs {
            let pool = label_value(&need.pool);
            let model = label_value(&need.model);
            let labels = [
                ("pool", pool.as_str()),
                ("model", model.as_str()),
                ("role", need.role.as_str()),
            ];
            metric.add(&labels, value(need));
        }
    };

    by_model(
        scrape.gauges(
            "kvatlas_epp_engines_needed",
            "Engines that the traffic of all pickers needs, with headroom",
        ),
        ModelNeed::engines_needed,
    );
    by_model(
        scrape.gauges(
            "kvatlas_epp_waiting_requests",
            "Requests that wait at the engines and at all pickers",
        ),
        |need| need.waiting_requests() as f64,
    );
    by_model(
        scrape.gauges(
            "kvatlas_epp_live_cache_utilization",
            "Context of active conversations, as a fraction of the capacity of all cache tiers",
        ),
        |need| need.demand.live_share(),
    );
}
