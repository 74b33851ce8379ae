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
use std::time::UNIX_EPOCH;

use anyhow::Result;
use common_server::diagnosis::{Diagnosis, Level};
use indexer_store::STORE_FULL;
use proto_api::v1::{EndpointInfo, StatsRequest, StatsResponse};

pub(crate) use self::engine::KEY_VARIABLE;
pub(crate) use self::publishers::address_of;
pub(crate) use self::reports::{
    IngestReport, ReportedEngine, ReportedFinding, ReportedPublisher, not_ready,
};
use crate::commands::client::{self, status_error};
use crate::commands::pool::Pool;
use crate::commands::progress::Progress;
use crate::commands::table::escaped;
use crate::config::cli::DoctorArgs;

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

/// What findings are made from. The command fetches it, and a process collects it for its page.
#[derive(Default)]
pub(crate) struct Evidence {
    /// `None` without a scorer.
    pub(crate) index: Option<(Vec<EndpointInfo>, StatsResponse)>,
    pub(crate) ingestors: Vec<IngestReport>,
    /// What processes say of themselves.
    pub(crate) of_processes: Vec<Diagnosis>,
    pub(crate) pool: Option<Pool>,
    pub(crate) silent_after_s: u64,
}

pub(crate) fn examine(evidence: Evidence) -> Vec<Diagnosis> {
    let (reports, mut found) = (&evidence.ingestors, Vec::new());
    if let Some((endpoints, stats)) = &evidence.index {
        found.extend(scorer::index(stats));
        let pooled = evidence
            .pool
            .as_ref()
            .map_or(&[][..], |pool| &pool.endpoints);
        let has_only_peers = !pooled.is_empty() && pooled.iter().all(|it| it.peer.is_some());
        let expects_events = !has_only_peers || endpoints.iter().any(|it| it.incarnation > 0);
        // Without any endpoint, an ingestor's findings are more specific than "no publisher".
        let is_explained = endpoints.is_empty() && reports.iter().any(|it| !it.findings.is_empty());
        if expects_events && !is_explained {
            let mut subjects = evidence.of_processes.iter().map(|found| &found.subject);
            let is_store_full = subjects.any(|subject| subject.starts_with(STORE_FULL));
            let known = reports::known(reports, stats.left_out > 0 || is_store_full);
            let silent_after_s = evidence.silent_after_s;
            found.extend(publishers::endpoints(
                endpoints,
                now_s(),
                silent_after_s,
                &known,
            ));
        }
        found.extend(scorer::models(stats));
    }
    found.extend(evidence.of_processes);
    found.extend(reports::diagnose(reports));
    found.extend(evidence.pool.into_iter().flat_map(reports::pool));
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
    let (of_processes, ingestors) = processes(&args).await;
    let (listed, models) = (endpoints.len(), stats.models.clone());
    let mut found = examine(Evidence {
        index: Some((endpoints, stats)),
        ingestors,
        of_processes,
        pool: reports::fetch_pool(ask, &ask.http_url()).await,
        silent_after_s: args.silent_after,
    });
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
        for model in models.iter().filter(|model| !model.commit.is_empty()) {
            println!(
                "model {}: files of commit {}",
                escaped(&model.name),
                model.commit
            );
        }
        println!(
            "{listed} endpoints, {} models, {} findings",
            models.len(),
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
    (found, reports)
}

#[cfg(test)]
mod tests {
    use proto_api::ReplicaState;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pool_in_which_no_engine_answers_is_a_finding() {
        let seen = |engines: &[(&str, bool)]| {
            let endpoints = Vec::from_iter(engines.iter().map(|(role, drained)| {
                json!({"name": role, "address": "10.0.0.1:8000", "url": "", "listed_by": "pool",
                    "role": role, "drained": drained, "requests": 0})
            }));
            let pool = serde_json::from_value(json!({ "endpoints": endpoints, "troubles": [] }));
            let mut found = reports::pool(pool.unwrap()).into_iter();
            found.find(|it| it.subject == "pool").map(|it| it.seen)
        };
        assert_eq!(seen(&[("prefill", true), ("decode", false)]), None);
        assert_eq!(seen(&[]), None);
        assert!(seen(&[("prefill", false)]).unwrap().contains("no decode"));
        let drained = seen(&[("prefill", false), ("decode", true)]);
        assert!(drained.unwrap().contains("drained"));
    }

    #[test]
    fn a_gateway_with_only_peers_needs_no_publisher() {
        let peer = json!({
            "name": "west", "address": "10.0.0.1:8000", "url": "http://10.0.0.1:8000",
            "listed_by": "pool", "drained": false, "requests": 0, "state": "up", "peer": {"ranks": 4},
        });
        let found = |endpoints: serde_json::Value| {
            let stats = StatsResponse {
                state: ReplicaState::Live.into(),
                ..Default::default()
            };
            let pool = json!({ "endpoints": endpoints, "troubles": [] });
            examine(Evidence {
                index: Some((Vec::new(), stats)),
                pool: Some(serde_json::from_value(pool).unwrap()),
                ..Evidence::default()
            })
        };
        assert_eq!(found(json!([peer])), []);
        assert_eq!(found(json!([]))[0].seen, "no publisher has been heard");
    }
}
