//! The log of a process.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::wait::eventually;

/// A file that is read while it grows. `kvatlas` writes JSON lines with `telemetry.log_format: json`.
#[derive(Debug, Clone)]
pub struct Log(PathBuf);

impl Log {
    pub fn new(file: PathBuf) -> Self {
        Self(file)
    }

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
