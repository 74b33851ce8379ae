//! The log and the metrics of a process under test.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::gateway::{Client, eventually, get};

/// A file of JSON lines, read while it grows.
#[derive(Debug, Clone)]
pub struct Log(pub(super) PathBuf);

impl Log {
    /// Every complete line that is JSON.
    pub fn lines(&self) -> Result<Vec<Value>> {
        let text = self.text()?;
        let (complete, _) = text.rsplit_once('\n').unwrap_or_default();
        Ok(complete.lines().flat_map(str::parse::<Value>).collect())
    }

    pub fn text(&self) -> Result<String> {
        let bytes = std::fs::read(&self.0).with_context(|| self.0.display().to_string())?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits for the first line that `matches`.
    pub async fn wait_for(&self, what: &str, matches: impl Fn(&Value) -> bool) -> Result<Value> {
        let found = async || Ok(self.lines()?.into_iter().find(|line| matches(line)));
        let found = eventually(what, found).await;
        found.with_context(|| format!("in {}", self.0.display()))
    }
}

/// One scrape: values by series, written as name and labels.
#[derive(Debug, Clone, Default)]
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    pub async fn read(address: SocketAddr) -> Result<Self> {
        let answer = Client::once(address, get("metrics", "/metrics")).await?;
        ensure!(answer.status == 200, "/metrics: {}", answer.status);
        Ok(Self::parsed(&answer.text()))
    }

    fn parsed(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let series = lines.filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Self(series.collect())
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
        let metrics = Metrics::parsed(text);
        assert_eq!(metrics.sum("a", &[]), 8.5);
        assert_eq!(metrics.sum("a", &["b=\"2\""]), 4.5);
        assert_eq!(metrics.sum("missing", &[]), 0.0);
    }
}
