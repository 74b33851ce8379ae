//! The Prometheus metrics of a process.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Result;

use crate::http;

/// One scrape: values by series, written as name and labels.
#[derive(Debug, Clone, Default)]
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    /// Scrapes a port without TLS.
    pub async fn read(address: SocketAddr) -> Result<Self> {
        let text = http::get(&format!("http://{address}/metrics")).await?;
        Ok(Self::parse(&text))
    }

    pub fn parse(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let series = lines.filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Self(series.collect())
    }

    /// The value of one series, such as `requests_total{status="2xx"}`.
    pub fn value(&self, series: &str) -> Option<f64> {
        self.0.get(series).copied()
    }

    /// The sum of the series of this name whose labels contain all these texts.
    pub fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        let matching = self.0.iter().filter(|(series, _)| {
            series.split('{').next() == Some(name)
                && labels.iter().all(|label| series.contains(label))
        });
        matching.map(|(_, value)| value).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_summed_by_name_and_label() {
        let text = "# HELP a x\na{b=\"1\",c=\"2\"} 3\na{b=\"2\"} 4.5\nab 100\na 1\n";
        let metrics = Metrics::parse(text);
        assert_eq!(metrics.sum("a", &[]), 8.5);
        assert_eq!(metrics.sum("a", &["b=\"2\""]), 4.5);
        assert_eq!(metrics.sum("missing", &[]), 0.0);
    }
}
