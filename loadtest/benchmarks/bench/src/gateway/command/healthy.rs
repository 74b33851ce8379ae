//! Tests that bursts, long prompts and slow multimodal requests cause no false alarms.
//!
//! No engine or peer may leave the state `up` at any gateway, `kvatlas doctor` may find nothing but the
//! saturation in a burst, and no request may fail.

mod deployment;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use self::deployment::Deployment;
use self::traffic::{TrafficPattern, TrafficTotals};
use crate::Report;
use crate::gateway::Programs;
use crate::usage::machine;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// No phase of the traffic begins after this time. All four phases take about two minutes.
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Decides the requests and their times.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// A setting of the gateways, as `section.key=value`.
    #[arg(long = "set")]
    settings: Vec<String>,
}

const FINDINGS_INTERVAL: Duration = Duration::from_secs(5);

/// A burst does saturate the engines, so this finding is right.
const SATURATION: &str = "all engines are saturated";

/// The most entries of each kind that the report spells out.
const LISTED_MAX: usize = 10;

const COLUMNS: &[&str] = &["traffic", "rounds", "requests", "failed", "slowest s"];

/// What `kvatlas doctor` has found, each time that it appeared.
type Findings = Vec<String>;

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let deployment = Deployment::start(programs, &args.settings).await?;
    let changes_before = deployment.state_changes()?.len();
    let processor_before = deployment.processor_seconds()?;
    let began = Instant::now();

    let mut findings = Findings::new();
    let tallies = tokio::select! {
        tallies = send_traffic(args, &deployment) => tallies,
        Err(error) = watch_findings(&deployment, &mut findings) => return Err(error),
    };

    let seconds = began.elapsed().as_secs_f64();
    let cores = (deployment.processor_seconds()? - processor_before) / seconds;
    let changes = deployment.state_changes()?.split_off(changes_before);

    let title = format!(
        "Healthy engines for {:.1} minutes ({})",
        seconds / 60.0,
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    let mut failures = Vec::new();
    for (phase, tally) in tallies {
        report.row([
            phase.name().to_owned(),
            tally.rounds.to_string(),
            tally.requests.to_string(),
            tally.failures.len().to_string(),
            format!("{:.1}", tally.slowest.as_secs_f64()),
        ]);
        failures.extend(tally.failures);
    }

    report.note(format!(
        "requests by engine: {}",
        deployment.requests_by_engine()
    ));
    report.note(format!(
        "all processes took {:.1} % of a core",
        cores * 100.0
    ));
    let saturations = findings
        .extract_if(.., |finding| finding.contains(SATURATION))
        .count();
    report.note(format!(
        "doctor has rightly found {saturations} times that {SATURATION}"
    ));
    expect_none(&mut report, "changes of state away from up", &changes);
    expect_none(&mut report, "other findings of doctor", &findings);
    expect_none(&mut report, "failed requests", &failures);
    if !report.is_clean() {
        report.note(format!(
            "the logs are in {}",
            deployment.keep_logs().display()
        ));
    }
    Ok(vec![report])
}

/// Each phase begins when all requests of the one before have ended.
async fn send_traffic(
    args: &Args,
    deployment: &Deployment,
) -> BTreeMap<TrafficPattern, TrafficTotals> {
    let began = Instant::now();
    let mut random = SmallRng::seed_from_u64(args.seed);
    let mut tallies = BTreeMap::<TrafficPattern, TrafficTotals>::new();

    for phase in TrafficPattern::ALL.into_iter().cycle() {
        if began.elapsed().as_secs_f64() >= args.minutes * 60.0 {
            break;
        }
        let tally = tallies.entry(phase).or_default();
        phase.send(deployment.entrances(), &mut random, tally).await;
    }
    tallies
}

/// A finding that lasts counts once.
async fn watch_findings(deployment: &Deployment, findings: &mut Findings) -> Result<Infallible> {
    let began = Instant::now();
    let mut subjects_before = BTreeSet::new();
    loop {
        let current = deployment.findings().await?;
        for (subject, seen) in &current {
            if !subjects_before.contains(subject) {
                let seconds = began.elapsed().as_secs();
                findings.push(format!("after {seconds} s, {subject}: {seen}"));
            }
        }

        subjects_before = current.into_keys().collect();
        sleep(FINDINGS_INTERVAL).await;
    }
}

fn expect_none(report: &mut Report, what: &str, entries: &[String]) {
    if entries.is_empty() {
        report.note(format!("0 {what}"));
        return;
    }

    let listed = entries[..entries.len().min(LISTED_MAX)].join("\n- ");
    report.finding(format!("{} {what}:\n- {listed}", entries.len()));
}
