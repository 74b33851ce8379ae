//! Fetches reports for `kvatlas doctor` directly from the processes whose status no scorer has.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use common_server::admin::{ProcessReport, ReadinessReport};
use common_server::finding::{Finding, FindingKind, Level};
use indexer_ingest::IngestReport;
use services_overview::{
    ClusterDiagnosticSnapshot, examine_pool_problems, not_ready, refuses_all_requests,
};

use crate::cli::{ConnectionArgs, DoctorArgs};

/// Adds the findings of the processes of `--process`.
pub(super) async fn add_named(args: &DoctorArgs, found: &mut Vec<Finding>) {
    for url in &args.process {
        add_findings(&args.ask, url, found).await;
    }
}

/// Adds the findings and the reports of the processes of `--ingestor`.
pub(super) async fn add_ingestors(args: &DoctorArgs, evidence: &mut ClusterDiagnosticSnapshot) {
    for url in &args.ingestor {
        if add_findings(&args.ask, url, &mut evidence.of_processes).await {
            add_ingest_report(&args.ask, url, evidence).await;
        }
    }
}

/// Adds all that the process at the HTTP address has, route by route. `--server` alone needs that.
pub(super) async fn add_asked(args: &DoctorArgs, evidence: &mut ClusterDiagnosticSnapshot) {
    let url = args.ask.http_url();
    if !add_findings(&args.ask, &url, &mut evidence.of_processes).await {
        return;
    }

    // Without `--ingestor`, the process is taken for a standalone, which has an ingestor.
    if args.ingestor.is_empty() {
        add_ingest_report(&args.ask, &url, evidence).await;
    }

    evidence.pool = args.ask.fetch_pool().await;
    if let Some(pool) = &evidence.pool {
        let found = &mut evidence.of_processes;
        found.extend(refuses_all_requests(&pool.endpoints));
        found.extend(examine_pool_problems(&pool.problems));
    }
}

/// Returns false if the process does not answer, which is a finding too.
async fn add_findings(ask: &ConnectionArgs, url: &str, found: &mut Vec<Finding>) -> bool {
    let of_process = match fetch_findings(ask, url).await {
        Ok(of_process) => of_process,
        Err(error) => {
            found.push(silent_process(url, &error));
            return false;
        }
    };

    // The process may report to the scorers too, whose subjects end with its name. A finding that has seen
    // something else may be another process's.
    let is_known = |finding: &&Finding| {
        let mut known = found.iter();
        known.any(|known| known.subject.starts_with(&finding.subject) && known.seen == finding.seen)
    };
    let new = of_process.iter().filter(|finding| !is_known(finding));
    let new: Vec<_> = new
        .map(|finding| Finding {
            subject: format!("{} ({url})", finding.subject),
            ..finding.clone()
        })
        .collect();

    found.extend(new);
    true
}

async fn add_ingest_report(
    ask: &ConnectionArgs,
    url: &str,
    evidence: &mut ClusterDiagnosticSnapshot,
) {
    match fetch_ingest_report(ask, url).await {
        Ok(report) => evidence.ingestors.push(Arc::new(report)),
        Err(error) => evidence.of_processes.push(silent_ingestor(url, &error)),
    }
}

/// A process's unmet readiness conditions and its own findings.
async fn fetch_findings(ask: &ConnectionArgs, url: &str) -> Result<Vec<Finding>> {
    let mut found = Vec::new();

    // The status is ignored, because a 503 has a report too.
    let (_status, text) = ask.get(&format!("{url}/readyz")).await?;
    if let Ok(readiness) = serde_json::from_str::<ReadinessReport>(&text) {
        found.extend(readiness.waiting.into_iter().map(not_ready));
    }

    let (status, text) = ask.get(&format!("{url}/v1/process")).await?;
    ensure!(status == 200, "{status}: {}", text.trim());

    let report: ProcessReport = serde_json::from_str(&text).context("/v1/process")?;
    found.extend(report.findings);
    Ok(found)
}

async fn fetch_ingest_report(ask: &ConnectionArgs, url: &str) -> Result<IngestReport> {
    let (status, text) = ask.get(&format!("{url}/v1/ingest")).await?;
    // The address may be that of a scorer, picker or gateway without an ingestor.
    ensure!(status != 404, "no ingestor runs in that process");
    ensure!(status == 200, "{status}: {}", text.trim());
    serde_json::from_str(&text).context("not an ingestor's report")
}

fn silent_process(url: &str, error: &anyhow::Error) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::ProcessUnreachable,
        subject: format!("process at {url}"),
        seen: format!("{error:#}"),
        expected: "its own findings".to_owned(),
        fix: "start it, or correct --http, --ingestor or --process".to_owned(),
    }
}

fn silent_ingestor(url: &str, error: &anyhow::Error) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::ProcessUnreachable,
        subject: format!("ingestor at {url}"),
        seen: format!("no report: {error:#}"),
        expected: "the findings of an ingestor, which is where engines connect".to_owned(),
        fix: "give --ingestor the HTTP address of every ingestor (port 7501), \
                 or --http that of the standalone"
            .to_owned(),
    }
}
