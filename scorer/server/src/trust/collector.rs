//! The number of publishers with each trust and reason, read at each scrape.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use proto_api::v1::{Trust, TrustReason};

use super::EngineTrust;
use crate::scoring::{Scoring, View};

#[derive(Debug)]
pub(crate) struct TrustCollector(pub(crate) Arc<Scoring>);

impl Collector for TrustCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let name = "kvatlas_scorer_publishers_by_trust";
        let help = "Publishers by their trust, and by the reason if that is partial or suspect";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;

        for ((level, reason), count) in count_publishers(&self.0) {
            let reason = match reason {
                TrustReason::Unspecified => "none",
                _ => reason.as_str(),
            };
            let labels = [("trust", level.as_str()), ("reason", reason)];
            ConstGauge::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

fn count_publishers(scoring: &Scoring) -> BTreeMap<(Trust, TrustReason), u64> {
    let view = View::of(scoring.replicas());
    let directories = view.directories();

    let mut counts = BTreeMap::from([((Trust::Exact, TrustReason::Unspecified), 0)]);
    for (store, directory) in directories.iter().enumerate() {
        for known in directory.publishers() {
            let trust = EngineTrust::of_listed(scoring, &view, &directories, store, known);
            *counts.entry((trust.level, trust.reason)).or_default() += 1;
        }
    }
    counts
}
