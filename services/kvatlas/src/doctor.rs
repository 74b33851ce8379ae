//! `kvatlas doctor`: what is wrong with a running KVAtlas, and how to mend it.
//!
//! Each finding says what was seen, what was expected and what to do. The checks are pure functions
//! of the reports of the scorer and its ingestors.

mod engine;
mod publishers;
mod reports;
mod scorer;

use std::iter::once;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Result;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::get;
use indexer_ingest::Monitor;
use indexer_store::STORE_FULL;
use proto_api::v1::{EndpointInfo, StatsRequest, StatsResponse};
use scorer_server::{Scorer, index_listing};
use services_edge::diagnosis::{Diagnosis, Level, current};

pub(crate) use self::engine::KEY_VARIABLE;
pub(crate) use self::reports::{IngestReport, ReportedEngine, ReportedFinding, ReportedPublisher};
use crate::cli::DoctorArgs;
use crate::client::{self, status_error};
use crate::progress::Progress;
use crate::roles::ingestor::ingest_report;
use crate::table::escaped;

/// Seconds after which a silent publisher is worth a finding.
pub(crate) const SILENT_AFTER: u64 = 300;

fn format_finding(diagnosis: &Diagnosis) -> String {
    let level = match diagnosis.level {
        Level::Warning => "warning",
        Level::Error => "error",
    };
    format!(
        "{level}: {}\n  seen:     {}\n  expected: {}\n  mend:     {}\n",
        escaped(&diagnosis.subject),
        escaped(&diagnosis.seen),
        escaped(&diagnosis.expected),
        escaped(&diagnosis.advice)
    )
}

/// `GET /v1/findings`: the doctor's checks, run on this process's scorer.
pub(crate) fn routes(scorer: Arc<Scorer>, ingestor: Option<Monitor>) -> Router {
    Router::new()
        .route("/v1/findings", get(findings))
        .with_state((scorer, ingestor))
}

async fn findings(
    State((scorer, ingestor)): State<(Arc<Scorer>, Option<Monitor>)>,
) -> Result<Json<serde_json::Value>, (StatusCode, String)> {
    let listing = index_listing(scorer.scoring());
    let (endpoints, stats) =
        listing.map_err(|failure| (StatusCode::INTERNAL_SERVER_ERROR, failure.message))?;
    let mut reports = Vec::new();
    if let Some(ingestor) = &ingestor {
        // The ingestor's findings have a route of their own.
        let report = ingest_report(ingestor).await;
        reports.push(IngestReport {
            findings: Vec::new(),
            ..report
        });
    }
    // Only ingestors know which of the silent engines are idle.
    let found = examine(&endpoints, &stats, &reports, &current(), u64::MAX);
    Ok(Json(serde_json::json!({ "findings": found })))
}

fn examine(
    endpoints: &[EndpointInfo],
    stats: &StatsResponse,
    reports: &[IngestReport],
    from_processes: &[Diagnosis],
    silent_after: u64,
) -> Vec<Diagnosis> {
    let mut found = scorer::index(stats);
    // Without any endpoint, an ingestor's findings are more specific than "no publisher".
    if !endpoints.is_empty() || reports.iter().all(|report| report.findings.is_empty()) {
        let is_store_full = from_processes
            .iter()
            .any(|found| found.subject.starts_with(STORE_FULL));
        let known = reports::known(reports, stats.left_out > 0 || is_store_full);
        found.extend(publishers::endpoints(
            endpoints,
            now_s(),
            silent_after,
            &known,
        ));
    }
    found.extend(scorer::models(stats));
    found
}

/// Unix time.
fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Exits with status 1 if there is any finding.
#[expect(
    clippy::print_stdout,
    reason = "the diagnosis is this command's output"
)]
pub(crate) async fn run(args: DoctorArgs) -> Result<ExitCode> {
    let (ask, server) = (&args.ask, &args.ask.grpc_url().await?);
    let connection = ask.connect(server).await?;
    let mut index = client::index(connection.clone());
    let progress = Progress::of("reading the lists of endpoints and models");
    let endpoints = client::endpoints(&mut index, server).await?;
    let stats = index
        .stats(StatsRequest {})
        .await
        .map_err(|status| status_error(&status, server))?
        .into_inner();
    drop(progress);
    let (from_processes, reports) = processes(&args).await;
    let mut found = examine(
        &endpoints,
        &stats,
        &reports,
        &from_processes,
        args.silent_after,
    );
    found.extend(from_processes);
    found.extend(reports::pool(ask, &ask.http_url()).await);
    if let Some(url) = &args.engine {
        let engine = engine::Engine::new(url, args.engine_key_file.clone())?;
        let _progress = Progress::of(format!("comparing tokens with {url}"));
        found.extend(engine::compare(engine, args.model.as_deref(), connection, server).await?);
    }
    if ask.json {
        println!("{}", serde_json::to_string(&found)?);
    } else {
        for diagnosis in &found {
            println!("{}", format_finding(diagnosis));
        }
        for model in stats.models.iter().filter(|model| !model.commit.is_empty()) {
            println!(
                "model {}: files of commit {}",
                escaped(&model.name),
                model.commit
            );
        }
        println!(
            "{} endpoints, {} models, {} findings",
            endpoints.len(),
            stats.models.len(),
            found.len()
        );
    }
    Ok(if found.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The findings of each process, and the ingestors' reports. Without `--ingestor` the scorer's
/// address is taken for a standalone, which includes an ingestor.
async fn processes(args: &DoctorArgs) -> (Vec<Diagnosis>, Vec<IngestReport>) {
    let (ask, http) = (&args.ask, args.ask.http_url());
    let (mut found, mut reports) = (Vec::new(), Vec::new());
    let scorer = once((&http, args.ingestor.is_empty()));
    let ingestors = args.ingestor.iter().map(|url| (url, true));
    let others = args.process.iter().map(|url| (url, false));
    for (url, is_ingestor) in scorer.chain(ingestors).chain(others) {
        match reports::process(ask, url).await {
            Ok(of_process) => found.extend(of_process),
            Err(error) => {
                found.push(Diagnosis {
                    level: Level::Warning,
                    subject: format!("process at {url}"),
                    seen: format!("{error:#}"),
                    expected: "its own findings".to_owned(),
                    advice: "start it, or correct --http, --ingestor or --process".to_owned(),
                });
                continue;
            }
        }
        if !is_ingestor {
            continue;
        }
        match reports::fetch(ask, url).await {
            Ok(report) => reports.push(report),
            Err(error) => found.push(Diagnosis {
                level: Level::Warning,
                subject: format!("ingestor at {url}"),
                seen: format!("no report: {error:#}"),
                expected: "the findings of an ingestor, which is where engines connect".to_owned(),
                advice: "give --ingestor the HTTP address of every ingestor (port 7501), \
                         or --http that of the standalone"
                    .to_owned(),
            }),
        }
    }
    found.extend(reports::diagnose(&reports));
    (found, reports)
}
