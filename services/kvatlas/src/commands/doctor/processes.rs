//! Fetches the reports that processes serve over HTTP.

use anyhow::{Context, Result, ensure};
use common_server::admin::{ProcessReport, ReadinessReport};
use common_server::diagnosis::{Diagnosis, Level};
use indexer_ingest::IngestReport;
use router_admin::PoolListing;

use crate::compat;
use crate::config::cli::{AskArgs, DoctorArgs};
use crate::findings::not_ready;

/// The findings of each process, and the ingestors' reports. A process that does not answer is a
/// finding too.
pub(super) async fn fetch_reports(args: &DoctorArgs) -> (Vec<Diagnosis>, Vec<IngestReport>) {
    // Without `--ingestor`, the scorer's address is taken for a standalone, which has an ingestor.
    let scorer_url = args.ask.http_url();
    let mut processes = vec![(&scorer_url, args.ingestor.is_empty())];
    processes.extend(args.ingestor.iter().map(|url| (url, true)));
    processes.extend(args.process.iter().map(|url| (url, false)));

    let mut found = Vec::new();
    let mut reports = Vec::new();
    for (url, has_ingestor) in processes {
        match fetch_findings(&args.ask, url).await {
            Ok(of_process) => found.extend(of_process),
            Err(error) => {
                found.push(silent_process(url, &error));
                continue;
            }
        }

        if has_ingestor {
            match fetch_ingest_report(&args.ask, url).await {
                Ok(report) => reports.push(report),
                Err(error) => found.push(silent_ingestor(url, &error)),
            }
        }
    }
    (found, reports)
}

/// `None` if the process has no pool.
pub(super) async fn fetch_pool(ask: &AskArgs) -> Option<PoolListing> {
    let url = format!("{}/v1/pool", ask.http_url());
    let (_status, text) = ask.get(&url).await.ok()?;
    serde_json::from_str(&text).ok()
}

/// A process's unmet readiness conditions and its own findings.
async fn fetch_findings(ask: &AskArgs, url: &str) -> Result<Vec<Diagnosis>> {
    let mut found = Vec::new();

    // The status is ignored, because a 503 has a report too.
    let (_status, text) = ask.get(&format!("{url}/readyz")).await?;
    if let Ok(readiness) = serde_json::from_str::<ReadinessReport>(&text) {
        found.extend(readiness.waiting.into_iter().map(not_ready));
    }

    let (status, text) = ask.get(&format!("{url}/v1/process")).await?;
    if compat::lacks_process_report(status) {
        return Ok(found);
    }
    ensure!(status == 200, "{status}: {}", text.trim());

    let report: ProcessReport = serde_json::from_str(&text).context("/v1/process")?;
    found.extend(report.findings.into_iter().map(|finding| Diagnosis {
        subject: format!("{} ({url})", finding.subject),
        ..finding
    }));
    Ok(found)
}

async fn fetch_ingest_report(ask: &AskArgs, url: &str) -> Result<IngestReport> {
    let (status, text) = ask.get(&format!("{url}/v1/ingest")).await?;
    // The address may be that of a scorer, picker or gateway without an ingestor.
    ensure!(status != 404, "no ingestor runs in that process");
    ensure!(status == 200, "{status}: {}", text.trim());
    serde_json::from_str(&text).context("not an ingestor's report")
}

fn silent_process(url: &str, error: &anyhow::Error) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: format!("process at {url}"),
        seen: format!("{error:#}"),
        expected: "its own findings".to_owned(),
        advice: "start it, or correct --http, --ingestor or --process".to_owned(),
    }
}

fn silent_ingestor(url: &str, error: &anyhow::Error) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: format!("ingestor at {url}"),
        seen: format!("no report: {error:#}"),
        expected: "the findings of an ingestor, which is where engines connect".to_owned(),
        advice: "give --ingestor the HTTP address of every ingestor (port 7501), \
                 or --http that of the standalone"
            .to_owned(),
    }
}
