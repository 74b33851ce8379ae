//! The metrics of one part of a process.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::{self, Metric, Unit};

use super::scrape::Scrape;
use super::types::{Counter, Counters};

#[derive(Clone, Default)]
pub struct Registry {
    entries: Vec<RegisteredMetric>,
    labels: Vec<(Cow<'static, str>, Cow<'static, str>)>,
}

#[derive(Clone)]
enum RegisteredMetric {
    Declared {
        /// Without the unit, which the encoder appends.
        name: &'static str,
        unit: Option<Unit>,
        help: &'static str,
        metric: Arc<dyn Metric>,
    },
    Collected(Arc<dyn Fn(&mut Scrape) + Send + Sync>),
}

impl Registry {
    /// Makes a metric and shows it. A family is shown from its first series on.
    pub fn declare<M: Metric + Clone + Default>(
        &mut self,
        name: &'static str,
        help: &'static str,
    ) -> M {
        self.declare_as(name, help, M::default())
    }

    /// The same for a metric that the caller makes, such as a histogram with its buckets.
    pub fn declare_as<M: Metric + Clone>(
        &mut self,
        name: &'static str,
        help: &'static str,
        metric: M,
    ) -> M {
        self.add(name, None, help, Arc::new(metric.clone()));
        metric
    }

    /// Also shows the name's last word, `bytes` or `seconds`, as the metric's `UNIT`.
    pub fn declare_with_unit<M: Metric + Clone>(
        &mut self,
        name: &'static str,
        help: &'static str,
        metric: M,
    ) -> M {
        let (stem, unit) = match name.rsplit_once('_') {
            Some((stem, "bytes")) => (stem, Some(Unit::Bytes)),
            Some((stem, "seconds")) => (stem, Some(Unit::Seconds)),
            _ => (name, None),
        };
        self.add(stem, unit, help, Arc::new(metric.clone()));
        metric
    }

    /// A counter for each value of a label. All are shown from the start.
    pub fn declare_each<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        (label, values): (&'static str, [&'static str; N]),
    ) -> [Counter; N] {
        let family: Counters<1> = self.declare(name, help);
        values.map(|value| family.get_or_create_owned(&[(label, value)]))
    }

    /// Calls `read` at each scrape, for values that are kept elsewhere.
    pub fn collect(&mut self, read: impl Fn(&mut Scrape) + Send + Sync + 'static) {
        self.entries
            .push(RegisteredMetric::Collected(Arc::new(read)));
    }

    /// Also shows the metrics that `part` has so far, with the labels of this registry.
    pub fn include(&mut self, part: &Self) {
        self.entries.extend_from_slice(&part.entries);
    }

    /// Gives all series of this registry one more label.
    pub fn add_label(&mut self, name: &'static str, value: &str) {
        self.labels.push((name.into(), value.to_owned().into()));
    }

    /// The metrics as OpenMetrics text, without the line that ends a page.
    ///
    /// # Errors
    /// If a metric cannot be encoded.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut encoded = String::new();
        text::encode_registry(&mut encoded, &self.labelled())?;
        Ok(encoded)
    }

    pub(super) fn labelled(&self) -> registry::Registry {
        let mut labelled = registry::Registry::with_labels(self.labels.iter().cloned());
        labelled.register_collector(Box::new(self.clone()));
        labelled
    }

    pub(super) fn add(
        &mut self,
        name: &'static str,
        unit: Option<Unit>,
        help: &'static str,
        metric: Arc<dyn Metric>,
    ) {
        self.entries.push(RegisteredMetric::Declared {
            name,
            unit,
            help,
            metric,
        });
    }
}

impl Collector for Registry {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for entry in &self.entries {
            match entry {
                RegisteredMetric::Declared { metric, .. } if metric.is_empty() => {}
                RegisteredMetric::Declared {
                    name,
                    unit,
                    help,
                    metric,
                } => {
                    let help = format!("{help}.");
                    let kind = metric.metric_type();
                    metric.encode(encoder.encode_descriptor(
                        name,
                        &help,
                        unit.as_ref(),
                        kind,
                    )?)?;
                }
                RegisteredMetric::Collected(read) => {
                    let mut scrape = Scrape::default();
                    read(&mut scrape);
                    scrape.encode(&mut encoder)?;
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_registry_metric_keeps_its_unit_and_gets_the_parents_label() {
        let mut part = Registry::default();
        let sent: Counter = part.declare_with_unit("sent_bytes", "Sent", Counter::default());
        let _without_series: Counters<1> = part.declare("errors", "Errors");
        let mut registry = Registry::default();
        registry.add_label("cluster", "a");
        registry.include(&part);

        sent.inc_by(3);

        let expected = "\
# HELP sent_bytes Sent.
# TYPE sent_bytes counter
# UNIT sent_bytes bytes
sent_bytes_total{cluster=\"a\"} 3
";
        assert_eq!(registry.encode().unwrap(), expected);
    }

    #[test]
    fn a_scrape_leaves_out_unknown_values() {
        let mut registry = Registry::default();
        registry.collect(|scrape| {
            scrape.gauge("unknown", "Unknown", None::<u64>);
            scrape.counter("calls", "Calls", 2_u64);

            let ages = scrape.gauges("age", "Age");
            ages.add(&[("peer", "a")], 0.5);
            ages.add(&[("peer", "b")], None::<f64>);
        });

        let expected = "\
# HELP calls Calls
# TYPE calls counter
calls_total 2
# HELP age Age
# TYPE age gauge
age{peer=\"a\"} 0.5
";
        assert_eq!(registry.encode().unwrap(), expected);
    }
}
