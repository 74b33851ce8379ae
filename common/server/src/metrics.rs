//! The process's metrics, in the OpenMetrics text format and in the older one of Prometheus.
//!
//! A metric is named once, at a [`Registry`]. Write its name in full, so that a search finds it.
//!
//! | the value | call |
//! |---|---|
//! | is counted or set as things happen | [`Registry::declare`], which returns the metric |
//! | is kept elsewhere, and read at each scrape | [`Registry::collect`] |
//!
//! Roles pass the registries of their parts to [`Metrics`]. The process metrics (build, start time, CPU,
//! memory, files) are always present.

mod process;
mod registry;
mod scrape;
mod types;

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
pub use process::ProcessUsage;
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::metrics::info::Info;
pub use registry::Registry;
pub use scrape::{Scrape, ScrapedMetric, ScrapedValue};
pub use types::{
    Counter, Counters, Family, FloatGauge, Gauge, Histogram, Label, Labels, SignedGauge,
    exponential_histogram, seconds_histogram,
};

/// The content type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A name from a client or a file as the value of a label, without the characters that a query would
/// have to escape.
#[must_use]
pub fn label_value(name: &str) -> String {
    name.replace(['"', '\\', '\n'], "_")
}

/// The metrics of one process. Clones share them.
#[derive(Clone)]
pub struct Metrics {
    registries: Arc<RwLock<Vec<Arc<Registry>>>>,
}

impl Default for Metrics {
    /// Starts with the process metrics.
    fn default() -> Self {
        let mut registry = Registry::default();
        let version = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.add(
            "kvatlas_build",
            None,
            "The running build",
            Arc::new(version),
        );
        process::register(&mut registry);

        Self {
            registries: Arc::new(RwLock::new(vec![registry.into()])),
        }
    }
}

impl Metrics {
    /// Lets `register` add metrics.
    pub fn register<R>(&self, register: impl FnOnce(&mut Registry) -> R) -> R {
        let mut registry = Registry::default();
        let registered = register(&mut registry);
        self.attach(registry);
        registered
    }

    /// Adds a registry that a role has filled by itself.
    pub fn attach(&self, registry: impl Into<Arc<Registry>>) {
        self.registries.write().push(registry.into());
    }

    /// All metrics as text of type [`CONTENT_TYPE`].
    ///
    /// # Errors
    /// If a metric cannot be encoded.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut encoded = String::new();
        for registry in self.registries.read().iter() {
            encoded += &registry.encode()?;
        }
        text::encode_eof(&mut encoded)?;
        Ok(encoded)
    }

    /// All metrics in the classic text format, which `promtool` and some agents need.
    pub(crate) fn encode_classic(&self) -> Result<String, fmt::Error> {
        let mut encoded = String::new();
        for registry in self.registries.read().iter() {
            prometheus_text::encode(&mut encoded, &registry.labelled())?;
        }
        Ok(encoded)
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn metrics_text_has_build_info_and_eof_marker() {
        let text = Metrics::default().encode().unwrap();
        assert!(text.contains("kvatlas_build_info{version=\""), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }

    #[test]
    fn metrics_clones_share_one_registry() {
        let metrics = Metrics::default();
        let clone = metrics.clone();
        let counter: Counter =
            clone.register(|registry| registry.declare("demo_things", "Things seen"));
        counter.inc_by(3);
        let text = metrics.encode().unwrap();
        assert!(text.contains("# HELP demo_things Things seen.\n"), "{text}");
        assert!(text.contains("demo_things_total 3\n"), "{text}");
    }

    #[test]
    fn attached_registry_is_encoded_with_one_eof_marker() {
        let metrics = Metrics::default();
        let mut registry = Registry::default();
        registry.declare::<Counter>("demo_more", "More things");
        metrics.attach(registry);
        let text = metrics.encode().unwrap();
        assert!(text.contains("demo_more_total 0\n"), "{text}");
        assert_eq!(text.matches("# EOF").count(), 1);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn process_metrics_have_plausible_values() {
        let text = Metrics::default().encode().unwrap();
        let value = |name: &str| -> f64 {
            let line = text
                .lines()
                .find(|line| line.starts_with(&format!("{name} ")))
                .unwrap_or_else(|| panic!("no {name} in {text}"));
            line.rsplit(' ').next().unwrap().parse().unwrap()
        };

        assert!(value("process_resident_memory_bytes") > 100_000.0);
        assert!(value("process_open_fds") >= 3.0);
        assert!(value("process_max_fds") > value("process_open_fds"));
        assert!(value("process_threads") >= 1.0);
        assert!(value("process_cpu_seconds_total") >= 0.0);
        assert!(value("process_start_time_seconds") > 1_600_000_000.0);
    }
}
