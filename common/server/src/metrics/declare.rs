//! Makes a metric and registers it in one step.

use std::sync::atomic::AtomicU64;

pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge;
pub use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

pub type Gauge = gauge::Gauge<u64, AtomicU64>;

/// Buckets from 100 µs to a minute, which cover both a decision and an engine's whole answer.
#[must_use]
pub fn seconds_histogram() -> Histogram {
    Histogram::new([
        1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
        25.0, 60.0,
    ])
}

pub trait Declare {
    fn declare_as<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M;

    fn declare<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.declare_as(name, help, M::default())
    }

    /// A counter for each value of a label. All are shown from the start.
    fn declare_each<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        (label, values): (&'static str, [&'static str; N]),
    ) -> [Counter; N] {
        let family: Family<_, Counter> = self.declare(name, help);
        values.map(|value| family.get_or_create_owned(&[(label, value)]))
    }
}

impl Declare for Registry {
    fn declare_as<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.register(name, help, metric.clone());
        metric
    }
}
