//! `kvatlas doctor`: prints the findings of the cluster.
//!
//! A scorer has them all, and any process passes the request on to one. The command collects reports
//! itself only from what its arguments name, and where no scorer knows the cluster.

mod engine;
mod processes;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use common_server::finding::{Finding, Level, put_causes_first, summarize};
use proto_api::v1::{EndpointInfo, StatsRequest, StatsResponse};
use services_overview::{
    AnswerScope, ClusterDiagnosticSnapshot, EngineCoverage, FindingsAnswer, FleetLearningProgress,
    IndexSummary, ListedProcess, SILENT_AFTER_S, TrustSummary, examine, examine_scorer,
};

use crate::cli::{ConnectionArgs, DoctorArgs};
use crate::client::{index_client, list_endpoints, status_error};
use crate::progress::ProgressLine;
use crate::table::escaped;

/// The publishers whose progress in learning gets a line of its own.
const LEARNING_LINES_MAX: usize = 3;

/// Exits with status 1 if there is any finding.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the diagnosis is this command's output"
)]
pub(crate) async fn run(args: DoctorArgs) -> Result<ExitCode> {
    let mut answer = match fetch_answer(&args).await {
        Some(mut answer) if answer.index.is_some() && args.ingestor.is_empty() => {
            processes::add_named(&args, &mut answer.findings).await;
            answer
        }
        answer => collect(&args, answer).await?,
    };

    if let Some(url) = &args.engine {
        let engine = engine::Engine::new(
            url,
            args.engine_server_name.clone(),
            args.engine_key_file.clone(),
        )?;
        let scorer_url = args.ask.grpc_url().await?;
        let connection = args.ask.connect(&scorer_url).await?;

        let _progress = ProgressLine::of(format!("comparing tokens with {url}"));
        let found = engine::compare(engine, args.model.as_deref(), connection, &scorer_url)
            .await
            .map_err(|error| args.ask.explain_refusal(error))?;
        answer.findings.extend(found);
    }

    put_causes_first(&mut answer.findings);
    if args.ask.json {
        println!("{}", serde_json::to_string(&answer.findings)?);
    } else if args.all {
        print!("{}", as_text(&answer, &answer.findings));
    } else {
        print!("{}", as_text(&answer, &summarize(&answer.findings)));
    }
    if let Some(note) = note(&args, &answer) {
        eprintln!("kvatlas: {}", escaped(&note));
    }

    if answer.findings.is_empty() {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

/// `None` if the process does not answer.
async fn fetch_answer(args: &DoctorArgs) -> Option<FindingsAnswer> {
    if !args.ask.knows_http_url() {
        return None;
    }

    // Ingestors that are named may not report to the scorers, so the command checks their publishers.
    let checks_publishers = args.ingestor.is_empty();
    let mut url = format!(
        "{}/v1/findings?publishers={checks_publishers}",
        args.ask.http_url()
    );
    if let Some(seconds) = args.silent_after {
        url += &format!("&silent_after={seconds}");
    }

    let (_status, text) = args.ask.get(&url).await.ok()?;
    serde_json::from_str(&text).ok()
}

/// Examines the index and the named processes, and adds what the asked process has answered.
async fn collect(args: &DoctorArgs, answer: Option<FindingsAnswer>) -> Result<FindingsAnswer> {
    let mut evidence = ClusterDiagnosticSnapshot {
        silent_after_s: args.silent_after.unwrap_or(SILENT_AFTER_S),
        ..ClusterDiagnosticSnapshot::default()
    };
    evidence.index = match fetch_index(&args.ask).await {
        Ok(index) => Some(index),
        Err(error) if answer.is_none() => return Err(error),
        // The process has said why it reaches no scorer, and its own part is worth printing.
        Err(_) => None,
    };

    let has_scorers_findings = answer.as_ref().is_some_and(|answer| answer.index.is_some());
    if let Some((_, stats)) = &evidence.index
        && !has_scorers_findings
    {
        evidence.of_processes = examine_scorer(stats);
    }

    let (listed, learning, scope) = match answer {
        Some(answer) => {
            evidence.of_processes.extend(answer.findings);
            (answer.processes, answer.learning, answer.scope)
        }
        None => {
            processes::add_asked(args, &mut evidence).await;
            (Vec::new(), None, AnswerScope::default())
        }
    };
    processes::add_ingestors(args, &mut evidence).await;
    processes::add_named(args, &mut evidence.of_processes).await;

    if let Some((endpoints, _)) = &evidence.index {
        let pool = args.ask.fetch_pool().await;
        evidence.coverage = EngineCoverage::of(endpoints, &evidence.ingestors, pool.as_ref());
    }

    // Without any ingestor's report, an idle engine cannot be told from one that has gone.
    if evidence.ingestors.is_empty() && args.silent_after.is_none() {
        evidence.silent_after_s = u64::MAX;
    }

    Ok(FindingsAnswer {
        findings: examine(&evidence),
        processes: listed,
        index: evidence.index.as_ref().map(IndexSummary::of),
        learning: learning.or_else(|| evidence.learning()),
        hint: evidence.hint(),
        scope,
    })
}

async fn fetch_index(ask: &ConnectionArgs) -> Result<(Vec<EndpointInfo>, StatsResponse)> {
    let url = ask.grpc_url().await?;
    let mut index = index_client(ask.connect(&url).await?);

    let _progress = ProgressLine::of("reading the lists of endpoints and models");
    let endpoints = list_endpoints(&mut index, &url)
        .await
        .map_err(|error| ask.explain_refusal(error))?;
    let stats = index
        .stats(StatsRequest {})
        .await
        .map_err(|status| status_error(&status, &url))?;
    Ok((endpoints, stats.into_inner()))
}

/// What the findings do not cover.
fn note(args: &DoctorArgs, answer: &FindingsAnswer) -> Option<String> {
    let has_only_peers = answer
        .index
        .as_ref()
        .is_some_and(|index| index.endpoints == 0 && !index.peers.is_empty());
    let lacks_ingestor = args.ingestor.is_empty()
        && !has_only_peers
        && !answer.processes.is_empty()
        && !answer.processes.iter().any(|process| process.ingests);
    let advice = "no ingestor reports to the scorer: start one; if some run, give them --scorer, or \
                  name each with --ingestor";

    let note = answer.scope.note();
    note.or_else(|| lacks_ingestor.then(|| advice.to_owned()))
}

/// `shown` are the answer's findings, or their summary.
fn as_text(answer: &FindingsAnswer, shown: &[Finding]) -> String {
    let mut text: String = shown.iter().map(format_finding).collect();
    if answer.findings.len() > shown.len() {
        text += "Findings with the same fix are merged. `kvatlas doctor --all` lists each.\n";
    }
    text.extend(answer.learning.as_ref().map(format_learning));
    if let Some(hint) = &answer.hint {
        text += &format!("hint: {}\n", escaped(hint));
    }
    if answer.processes.len() > 1 {
        text += &format!(
            "processes: {}\n",
            escaped(&count_processes(&answer.processes))
        );
    }

    if let Some(index) = &answer.index {
        for peer in &index.peers {
            let mut line = format!("peer {}: {}", peer.cluster, peer.state);
            if !peer.models.is_empty() {
                line += &format!(", with blocks of {:.200}", peer.models.join(", "));
            }
            if peer.best_matches > 0 {
                let answers = counted(peer.best_matches as usize, "answer");
                line += &format!(", the best match in {answers}");
            }
            if let Some(caveat) = &peer.caveat {
                line += &format!("; {caveat}");
            }
            text += &format!("{}\n", escaped(&line));
        }

        text.extend(index.trust.iter().map(format_trust));
        for model in index.models.iter().filter(|model| !model.commit.is_empty()) {
            let name = escaped(&model.name);
            text += &format!("model {name}: files of commit {}\n", escaped(&model.commit));
        }

        let endpoints = counted(index.endpoints, "endpoint");
        let models = counted(index.models.len(), "model");
        text += &format!("{endpoints} in the index, {models}, ");
    }
    text + &counted(shown.len(), "finding") + "\n"
}

fn counted(count: usize, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Such as `gateway 2 ready, 1 shut down; scorer 2 ready`.
fn count_processes(processes: &[ListedProcess]) -> String {
    let mut by_role: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    for process in processes {
        // After a number, "left" would read as "remaining".
        let state = match process.state.as_str() {
            "left" => "shut down",
            state => state,
        };
        let by_state = by_role.entry(&process.role).or_default();
        *by_state.entry(state).or_default() += 1;
    }

    let mut roles = Vec::new();
    for (role, mut by_state) in by_role {
        let mut text = format!("{role} {} ready", by_state.remove("ready").unwrap_or(0));
        for (state, count) in by_state {
            text += &format!(", {count} {state}");
        }
        roles.push(text);
    }
    roles.join("; ")
}

fn format_trust(summary: &TrustSummary) -> String {
    let TrustSummary {
        trust,
        trust_reason,
        meaning,
        endpoints,
    } = summary;

    let endpoints = counted(*endpoints, "endpoint");
    let line = format!("{endpoints} {trust} ({trust_reason}): {meaning}");
    format!("{}\n", escaped(&line))
}

fn format_learning(learning: &FleetLearningProgress) -> String {
    let mut text = format!("{}\n", escaped(&learning.summary));
    for publisher in learning.publishers.iter().take(LEARNING_LINES_MAX) {
        let name = escaped(&publisher.name);
        text += &format!("  {name}  {}\n", escaped(&publisher.progress));
    }

    let more = learning.publishers.len().saturating_sub(LEARNING_LINES_MAX);
    if more > 0 {
        text += &format!("  and {more} more, which `kvatlas endpoints` lists\n");
    }
    text
}

fn format_finding(finding: &Finding) -> String {
    let level = match finding.level {
        Level::Warning => "warning",
        Level::Error => "error",
    };
    let kind = finding.kind.name().map(|name| format!(" [{name}]"));
    format!(
        "{level}: {}\n  seen:     {}{}\n  expected: {}\n  fix:      {}\n\n",
        escaped(&finding.subject),
        escaped(&finding.seen),
        kind.unwrap_or_default(),
        escaped(&finding.expected),
        escaped(&finding.fix)
    )
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{Trust, TrustReason};
    use serde_json::json;

    use super::*;

    #[test]
    fn doctor_summarizes_a_large_learning_fleet_in_a_few_lines() {
        let publishers = vec![json!({"name": "e", "progress": "linking"}); 1000];
        let learning = json!({"summary": "learning", "publishers": publishers});
        let answer = json!({"findings": [], "processes": [], "learning": learning});

        let text = as_text(&serde_json::from_value(answer).unwrap(), &[]);
        assert_eq!(text.lines().count(), 6, "{text}");
        assert!(text.contains("and 997 more") && text.ends_with("\n0 findings\n"));
    }

    #[test]
    fn doctor_prints_a_known_kind_and_other_findings_as_0_5_0_did() {
        for (kind, seen) in [
            (Some("store_full"), "a [store_full]"),
            (Some("store_on_fire"), "a"),
            (None, "a"),
        ] {
            let mut finding = json!({"level": "error", "part": "store", "subject": "s", "seen": "a",
                "expected": "b", "advice": "c"});
            if let Some(kind) = kind {
                finding["kind"] = kind.into();
            }
            let answer = json!({"findings": [finding], "processes": []});
            let answer: FindingsAnswer = serde_json::from_value(answer).unwrap();

            let text = as_text(&answer, &answer.findings);
            let finding = format!("error: s\n  seen:     {seen}\n  expected: b\n  fix:      c\n");
            assert_eq!(text, format!("{finding}\n1 finding\n"));
        }
    }

    #[test]
    fn process_counts_begin_with_the_ready_ones() {
        let listed = [
            ("store", "left"),
            ("store", "ready"),
            ("store", "ready"),
            ("scorer", "left"),
        ];
        let processes = listed.map(|(role, state)| {
            let process = json!({"name": "", "role": role, "version": "", "state": state,
                "started_at_ms": 0, "ingests": false, "pools": [], "findings": []});
            serde_json::from_value(process).unwrap()
        });

        assert_eq!(
            count_processes(&processes),
            "scorer 0 ready, 1 shut down; store 2 ready, 1 shut down"
        );
    }

    #[test]
    fn doctor_prints_one_line_per_trust_reason() {
        let mut endpoints = vec![EndpointInfo::default(); 3];
        for endpoint in &mut endpoints[1..] {
            endpoint.set_trust(Trust::Suspect);
            endpoint.set_trust_reason(TrustReason::UpperBound);
        }
        let index = IndexSummary::of(&(endpoints, StatsResponse::default()));
        let answer = json!({"findings": [], "processes": [], "index": index});

        let text = as_text(&serde_json::from_value(answer).unwrap(), &[]);
        assert!(text.starts_with("2 endpoints suspect (upper_bound): SGLang"));
        assert_eq!(text.lines().count(), 2, "{text}");
    }

    #[test]
    fn doctor_accepts_a_response_without_learning_status() {
        let answer = serde_json::from_value(json!({"findings": [], "processes": []}));
        assert_eq!(as_text(&answer.unwrap(), &[]), "0 findings\n");
        assert_eq!(counted(1, "finding"), "1 finding");
    }
}
