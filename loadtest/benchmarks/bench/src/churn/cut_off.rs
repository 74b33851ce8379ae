//! A scorer that is cut off from the store, and must then catch up without a snapshot.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use loadtest_engines::LinkQuality;

use super::mib;
use crate::Report;
use crate::store::Deployment;

const SNAPSHOTS: &str = "kvatlas_store_client_watch_snapshots_total";
const HISTORY_BYTES: &str = "kvatlas_store_history_bytes";

pub(super) struct ScorerCutOffPeriod {
    pub(super) time: Range<Instant>,
    snapshots_before: f64,
}

impl ScorerCutOffPeriod {
    /// Silences the scorer's link for `length`, in the middle of a run that begins now.
    pub(super) async fn schedule(
        deployment: &Deployment,
        length: Duration,
        run: Duration,
    ) -> Result<Self> {
        let link = deployment.scorer_link.as_ref().context("no link to cut")?;
        let snapshots_before = snapshots_loaded(deployment).await?;

        let start = Instant::now() + run.saturating_sub(length) / 2;
        let end = start + length;
        let link = link.quality.clone();
        tokio::spawn(async move {
            for (time, quality) in [(start, LinkQuality::Held), (end, LinkQuality::Open)] {
                tokio::time::sleep_until(time.into()).await;
                link.send_replace(quality);
            }
        });
        Ok(Self {
            time: start..end,
            snapshots_before,
        })
    }

    /// Call it once the scorer has all events. `caught_up` is `None` if it stayed behind under load.
    pub(super) async fn report(
        &self,
        deployment: &Deployment,
        caught_up: Option<Instant>,
        history_bytes: Option<u64>,
    ) -> Result<Report> {
        let snapshots = snapshots_loaded(deployment).await? - self.snapshots_before;
        let seconds = |time: Duration| format!("{:.1}", time.as_secs_f64());

        let columns = [
            "cut off for s",
            "caught up after s",
            "snapshots loaded",
            "store's history MiB",
        ];
        let mut report = Report::new("The scorer is cut off from the store", &columns);
        report.row([
            seconds(self.time.end - self.time.start),
            caught_up.map_or_else(|| "never".to_owned(), |time| seconds(time - self.time.end)),
            snapshots.to_string(),
            history_bytes.map(mib).unwrap_or_default(),
        ]);
        report.check(snapshots == 0.0, || {
            "the scorer loaded a snapshot, and should have caught up from the store's history"
                .to_owned()
        });
        Ok(report)
    }
}

/// `None` if the store does not tell.
pub(super) async fn history_bytes(deployment: &Deployment) -> Option<u64> {
    let metrics = deployment.store().metrics().await.ok()?;
    Some(metrics.value(HISTORY_BYTES)? as u64)
}

async fn snapshots_loaded(deployment: &Deployment) -> Result<f64> {
    let loaded = deployment.scorer().metrics().await?.sum(SNAPSHOTS, &[]);
    anyhow::ensure!(
        loaded > 0.0,
        "{SNAPSHOTS} does not count the scorer's first snapshot"
    );
    Ok(loaded)
}
