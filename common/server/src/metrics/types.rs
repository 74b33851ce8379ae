//! The kinds of metrics that can be declared. Clones of a metric share its value.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge;
pub use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::histogram::exponential_buckets;

pub type Gauge = gauge::Gauge<u64, AtomicU64>;
pub type SignedGauge = gauge::Gauge;
pub type FloatGauge = gauge::Gauge<f64, AtomicU64>;

/// The names and values of labels that have few values, all of them constants.
pub type Labels<const COUNT: usize> = [(&'static str, &'static str); COUNT];

/// Counters by their labels.
pub type Counters<const LABELS: usize> = Family<Labels<LABELS>, Counter>;

/// A family's only label, for hot paths. Unlike [`Labels`], it hashes only its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    name: &'static str,
    value: &'static str,
}

impl Label {
    #[inline]
    #[must_use]
    pub fn new(name: &'static str, value: &'static str) -> Self {
        Self { name, value }
    }
}

impl Hash for Label {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.value.hash(state);
    }
}

impl EncodeLabelSet for Label {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        [(self.name, self.value)].encode(encoder)
    }
}

/// Buckets from 100 µs to a minute, which cover both a decision and an engine's whole answer.
#[must_use]
pub fn seconds_histogram() -> Histogram {
    Histogram::new([
        1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
        25.0, 60.0,
    ])
}

#[must_use]
pub fn exponential_histogram(first_bound: f64, factor: f64, buckets: u16) -> Histogram {
    Histogram::new(exponential_buckets(first_bound, factor, buckets))
}
