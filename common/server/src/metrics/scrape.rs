//! The values that a collector reads at one scrape.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

#[derive(Debug, Default)]
pub struct Scrape {
    metrics: Vec<ScrapedMetric>,
}

/// One metric with its series.
#[derive(Debug)]
pub struct ScrapedMetric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, ScrapedValue)>,
}

/// Made of a number, a `bool`, or an `Option` of them.
#[derive(Debug, Clone, Copy)]
pub enum ScrapedValue {
    Integer(u64),
    Float(f64),
    /// Its series is left out.
    Unknown,
}

impl Scrape {
    /// With an unknown value, not even the name is shown.
    pub fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Into<ScrapedValue>,
    ) {
        self.single(name, help, MetricType::Gauge, value.into());
    }

    /// With an unknown value, not even the name is shown.
    pub fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Into<ScrapedValue>,
    ) {
        self.single(name, help, MetricType::Counter, value.into());
    }

    /// A gauge with labels. Its name is shown even without a series.
    pub fn gauges(&mut self, name: &'static str, help: &'static str) -> &mut ScrapedMetric {
        self.begin(name, help, MetricType::Gauge)
    }

    /// A counter with labels. Its name is shown even without a series.
    pub fn counters(&mut self, name: &'static str, help: &'static str) -> &mut ScrapedMetric {
        self.begin(name, help, MetricType::Counter)
    }

    /// Hides the names of this collector's metrics that have got no series so far.
    pub fn omit_empty(&mut self) {
        self.metrics.retain(|metric| !metric.series.is_empty());
    }

    fn single(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
        value: ScrapedValue,
    ) {
        if value.is_known() {
            self.begin(name, help, kind).add(&[], value);
        }
    }

    fn begin(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
    ) -> &mut ScrapedMetric {
        let position = self.metrics.len();
        self.metrics.push(ScrapedMetric {
            name,
            help,
            kind,
            series: Vec::new(),
        });
        &mut self.metrics[position]
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.metrics
            .iter()
            .try_for_each(|metric| metric.encode(encoder))
    }
}

impl ScrapedMetric {
    /// Adds a series. One without labels must be the metric's only series.
    pub fn add(&mut self, labels: &[(&'static str, &str)], value: impl Into<ScrapedValue>) {
        self.add_value(labels, value.into());
    }

    fn add_value(&mut self, labels: &[(&'static str, &str)], value: ScrapedValue) {
        if value.is_known() {
            let labels = labels.iter().map(|&(name, text)| (name, text.to_owned()));
            self.series.push((labels.collect(), value));
        }
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = encoder.encode_descriptor(self.name, self.help, None, self.kind)?;
        for (labels, value) in &self.series {
            if labels.is_empty() {
                return value.encode(self.kind, family);
            }
            value.encode(self.kind, family.encode_family(labels)?)?;
        }
        Ok(())
    }
}

impl ScrapedValue {
    fn is_known(self) -> bool {
        !matches!(self, Self::Unknown)
    }

    fn encode(self, kind: MetricType, mut series: MetricEncoder<'_>) -> fmt::Result {
        match (self, kind) {
            (Self::Integer(value), MetricType::Counter) => ConstCounter::new(value).encode(series),
            (Self::Float(value), MetricType::Counter) => ConstCounter::new(value).encode(series),
            (Self::Integer(value), _) => series.encode_gauge(&value),
            (Self::Float(value), _) => series.encode_gauge(&value),
            (Self::Unknown, _) => Ok(()),
        }
    }
}

impl From<u64> for ScrapedValue {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<usize> for ScrapedValue {
    fn from(value: usize) -> Self {
        Self::Integer(value as u64)
    }
}

impl From<bool> for ScrapedValue {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for ScrapedValue {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

impl<T: Into<Self>> From<Option<T>> for ScrapedValue {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Unknown, Into::into)
    }
}
