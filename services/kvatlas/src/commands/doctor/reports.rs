//! Fetches and checks the reports that processes serve over HTTP.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use common_server::admin::{NotReady, ProcessReport, ReadinessReport};
use serde::{Deserialize, Serialize};

use super::publishers::PublisherContext;
use super::{Diagnosis, Level};
use crate::commands::pool::Pool;
use crate::config::cli::AskArgs;

/// What `GET /v1/ingest` answers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct IngestReport {
    /// What is wrong, one entry per subject and kind.
    pub(crate) findings: Vec<ReportedFinding>,
    /// Every publisher that the ingestor has seen.
    pub(crate) publishers: Vec<ReportedPublisher>,
    /// The peer of each connection that has published nothing yet.
    #[serde(default)]
    pub(crate) silent_peers: Vec<IpAddr>,
    /// The engines of the pool that the ingestor follows.
    #[serde(default)]
    pub(crate) engines: Vec<ReportedEngine>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportedEngine {
    pub(crate) address: SocketAddr,
    /// Whether engines of its kind can publish events.
    pub(crate) can_publish: bool,
    /// Another ingestor hears it.
    #[serde(default)]
    pub(crate) is_left_to_peer: bool,
}

/// One publisher as its ingestor sees it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportedPublisher {
    /// `cluster/address#rank`.
    pub(crate) publisher: String,
    /// Connections that deliver its messages.
    pub(crate) connections: usize,
    /// Whether its history is being fetched.
    pub(crate) replaying: bool,
    /// Whether its history can be fetched at all.
    pub(crate) replayable: bool,
    /// Restarts noticed.
    pub(crate) restarts: u64,
    /// Messages received but not yet in the store.
    pub(crate) lag: u64,
}

/// One finding of an ingestor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportedFinding {
    /// The same label as in the metrics.
    pub(crate) kind: String,
    /// The publisher or peer.
    pub(crate) subject: String,
    /// What was seen first.
    pub(crate) seen: String,
    pub(crate) expected: String,
    pub(crate) advice: String,
    pub(crate) count: u64,
}

/// A process's unmet readiness conditions and its own findings.
pub(super) async fn process(ask: &AskArgs, url: &str) -> Result<Vec<Diagnosis>> {
    let get = |route| ask.http("GET", format!("{url}{route}"), None);
    // Ignore the status: a 503 has a report too.
    let (_, readiness) = get("/readyz").await?;
    let readiness = serde_json::from_str(&readiness);
    let waiting = readiness.map_or_else(|_| Vec::new(), |report: ReadinessReport| report.waiting);
    let mut found: Vec<_> = waiting.into_iter().map(not_ready).collect();
    let (status, report) = get("/v1/process").await?;
    // Older releases have no such route.
    if status != 404 {
        ensure!(status == 200, "{status}: {}", report.trim());
        let report: ProcessReport = serde_json::from_str(&report).context("/v1/process")?;
        found.extend(report.findings.into_iter().map(|finding| Diagnosis {
            subject: format!("{} ({url})", finding.subject),
            ..finding
        }));
    }
    Ok(found)
}

pub(crate) fn not_ready(waiting: NotReady) -> Diagnosis {
    Diagnosis {
        level: Level::Error,
        subject: waiting.name,
        seen: format!("not ready: {}", waiting.reason),
        expected: "every part of the process ready".to_owned(),
        advice: "see the process's log; a part that is gone needs a restart".to_owned(),
    }
}

/// `None` if the process has no pool.
pub(super) async fn fetch_pool(ask: &AskArgs, url: &str) -> Option<Pool> {
    let (_, text) = ask.http("GET", format!("{url}/v1/pool"), None).await.ok()?;
    serde_json::from_str(&text).ok()
}

/// Findings for engines that are not up or hide their load, and the pool's own problems.
pub(super) fn pool(pool: Pool) -> Vec<Diagnosis> {
    let closed = closed(&pool);
    let engines = pool
        .endpoints
        .into_iter()
        .filter(|endpoint| !endpoint.drained);
    let engines = engines.filter_map(|endpoint| {
        let (subject, url) = (format!("endpoint {}", endpoint.name), &endpoint.url);
        if let Some(peer) = &endpoint.peer {
            // Why it does not answer is a finding of the process.
            let seen = endpoint
                .cause
                .map(|cause| format!("{}: {}", endpoint.state, cause.seen));
            let seen =
                seen.or_else(|| (peer.ranks == 0).then(|| "no engine works there".to_owned()));
            return Some(Diagnosis {
                level: Level::Warning,
                subject: format!("peer {}", endpoint.name),
                seen: seen?,
                expected: format!("a cluster that serves at {url}"),
                advice: "check the link, and run kvatlas doctor in that cluster".to_owned(),
            });
        }
        if let Some(cause) = endpoint.cause {
            return Some(Diagnosis {
                level: cause.level,
                subject,
                seen: format!("{}: {}", endpoint.state, cause.seen),
                expected: format!("an engine that serves at {url}"),
                advice: cause.advice,
            });
        }
        if endpoint.state == "up" && endpoint.models.is_empty() && endpoint.load.is_none() {
            return Some(Diagnosis {
                level: Level::Warning,
                subject,
                seen: format!("{url} has neither a list of models nor metrics"),
                expected: "an inference engine".to_owned(),
                advice: "check the port; gateway.engine_key names the key that engines want"
                    .to_owned(),
            });
        }
        let path = endpoint
            .kind
            .traits()
            .metrics
            .as_ref()
            .map(|names| names.path);
        // A process without an engine monitor tells nothing but the load.
        let path = path.or_else(|| endpoint.state.is_empty().then_some("/metrics"))?;
        endpoint.load.is_none().then(|| Diagnosis {
            level: Level::Warning,
            subject,
            seen: format!("no load from {url}{path} at {}", endpoint.address),
            expected: "metrics, without which only this picker's requests count as load".to_owned(),
            advice: "start SGLang with --enable-metrics, llama-server with --metrics; \
                     epp.scrape.key_file names the key that engines want"
                .to_owned(),
        })
    });
    let troubles = pool.troubles.into_iter().map(|seen| Diagnosis {
        level: Level::Warning,
        subject: "pool".to_owned(),
        seen,
        expected: "a pool that is known as it is".to_owned(),
        advice: "mend what is named; it is looked at again by itself".to_owned(),
    });
    closed.into_iter().chain(engines).chain(troubles).collect()
}

/// The finding for a pool that refuses every request, although its engines may all work.
fn closed(pool: &Pool) -> Option<Diagnosis> {
    let mut answering = pool.endpoints.iter().filter(|it| it.answers()).peekable();
    let (seen, advice) = if answering.peek().is_none() {
        (
            "it has no decode engine",
            "add one with --decode, or with the label llm-d.ai/role: decode",
        )
    } else {
        (
            "all engines that answer are drained",
            "kvatlas pool add ENDPOINT",
        )
    };
    (!pool.endpoints.is_empty() && answering.all(|it| it.drained)).then(|| Diagnosis {
        level: Level::Error,
        subject: "pool".to_owned(),
        seen: format!("{seen}, so requests get 503"),
        expected: "an engine that takes requests".to_owned(),
        advice: advice.to_owned(),
    })
}

pub(super) async fn fetch(ask: &AskArgs, url: &str) -> Result<IngestReport> {
    let (status, text) = ask.http("GET", format!("{url}/v1/ingest"), None).await?;
    // The address may be that of a scorer, picker or gateway without an ingestor.
    ensure!(status != 404, "no ingestor runs in that process");
    ensure!(status == 200, "{status}: {}", text.trim());
    serde_json::from_str(&text).context("not an ingestor's report")
}

/// What the ingestors know of publishers.
pub(super) fn known(reports: &[IngestReport], is_index_full: bool) -> PublisherContext<'_> {
    let explains = |kind: &str| {
        matches!(
            kind,
            "lost"
                | "unreadable"
                | "clock_went_back"
                | "no_replay"
                | "shared_name"
                | "shared_socket"
        )
    };
    let findings = reports.iter().flat_map(|report| &report.findings);
    let explained = findings.filter(|finding| explains(&finding.kind));
    let publishers = reports.iter().flat_map(|report| &report.publishers);
    let connected = publishers
        .clone()
        .filter(|publisher| publisher.connections > 0);
    let connected: BTreeSet<_> = connected.map(|known| known.publisher.as_str()).collect();
    let seen = publishers.map(|known| known.publisher.as_str());
    let engines = reports.iter().flat_map(|report| &report.engines);
    let silent = reports.iter().flat_map(|report| &report.silent_peers);
    // An engine that another ingestor hears is connected too, and may be idle.
    let of_peers = engines.clone().filter(|engine| engine.is_left_to_peer);
    let of_peers = of_peers.map(|engine| engine.address.ip());
    PublisherContext {
        engines: engines
            .map(|engine| (engine.address, engine.can_publish))
            .collect(),
        silent_peers: silent.copied().chain(of_peers).collect(),
        explained: explained.map(|finding| finding.subject.as_str()).collect(),
        disconnected: seen.filter(|name| !connected.contains(name)).collect(),
        connected,
        is_index_full,
    }
}

/// The ingestors' findings, and the publishers that are connected to none of them.
pub(super) fn diagnose(reports: &[IngestReport]) -> Vec<Diagnosis> {
    let mut listed = BTreeSet::new();
    let found = reports.iter().flat_map(|report| &report.findings);
    // Several ingestors may subscribe to the same engine.
    let found = found.filter(|finding| listed.insert((&finding.kind, &finding.subject)));
    let found = found.map(|finding| Diagnosis {
        level: Level::Error,
        subject: format!(
            "{} ({}, {} times)",
            finding.subject, finding.kind, finding.count
        ),
        seen: finding.seen.clone(),
        expected: finding.expected.clone(),
        advice: finding.advice.clone(),
    });
    let known = known(reports, false);
    let gone = known.disconnected.iter().copied();
    let gone = gone.filter(|publisher| !known.may_be_idle(publisher));
    let gone = gone.map(|publisher| Diagnosis {
        level: Level::Warning,
        subject: publisher.to_owned(),
        seen: "no connection delivers its messages any more".to_owned(),
        expected: "a connection for as long as the engine runs".to_owned(),
        advice:
            "if the engine is gone: kvatlas forget CLUSTER/ADDRESS, or wait for ingest.forget_after"
                .to_owned(),
    });
    found.chain(gone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(publishers: &[(&str, usize)]) -> IngestReport {
        let publishers = publishers
            .iter()
            .map(|(name, connections)| ReportedPublisher {
                publisher: (*name).to_owned(),
                connections: *connections,
                replaying: false,
                replayable: false,
                restarts: 0,
                lag: 0,
            });
        IngestReport {
            publishers: publishers.collect(),
            ..IngestReport::default()
        }
    }

    #[test]
    fn what_several_ingestors_found_is_listed_once() {
        let lost = || ReportedFinding {
            kind: "lost".to_owned(),
            subject: "a".to_owned(),
            seen: "3 messages missing".to_owned(),
            expected: String::new(),
            advice: String::new(),
            count: 1,
        };
        let reports = [lost(), lost()].map(|finding| IngestReport {
            findings: vec![finding],
            ..IngestReport::default()
        });
        assert_eq!(diagnose(&reports).len(), 1);
        assert_eq!(known(&reports, false).explained, BTreeSet::from(["a"]));
    }

    #[test]
    fn a_publisher_is_gone_only_if_no_ingestor_hears_it() {
        let reports = [report(&[("a", 0), ("b", 0)]), report(&[("a", 1)])];
        let found = diagnose(&reports);
        let subjects: Vec<_> = found.iter().map(|found| &found.subject[..]).collect();
        assert_eq!(subjects, ["b"]);
    }
}
