//! The suite knows what it broke, so it can judge `kvatlas doctor`.
//!
//! While one fault lasts, the first finding must have a kind that fits it, and the text must fit on a
//! screen. After the recovery, no finding may remain.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use loadtest_testbed::{Port, loopback, retry};
use proto_model::Rules;
use tokio::time::{Instant, sleep};

use crate::Backend;
use crate::client::Client;
use crate::cluster::{Cluster, Scorer};
use crate::doctor::{Doctor, Finding};
use crate::links::NetworkParty;
use crate::member::Member;
use crate::scenario::Scenario;
use crate::world::World;

const RULE: &str = "diagnosis";

const LINES_MAX: usize = 40;

/// Longer than a lease and than the grace periods of findings, so that all symptoms have appeared.
pub(crate) const BEYOND_GRACE: Duration = Duration::from_secs(25);

/// The time that an ingestor gets to take a lease at a store that has switched its format.
const FIRST_RENEWAL: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the first finding must be.
pub(crate) struct Cause {
    /// The finding must have one of these kinds, and its subject the name beside that kind.
    accepted: Vec<(&'static str, String)>,
    /// `doctor` asks another scorer than this process, if there is one.
    victim: Option<NetworkParty>,
}

impl Cause {
    /// A finding of one of these kinds, about anything.
    pub(crate) fn new(kinds: &[&'static str]) -> Self {
        Self::about(kinds, "")
    }

    pub(crate) fn about(kinds: &[&'static str], name: &str) -> Self {
        Self {
            accepted: kinds.iter().map(|kind| (*kind, name.to_owned())).collect(),
            victim: None,
        }
    }

    pub(crate) fn process(kinds: &[&'static str], process: &Member) -> Self {
        // A process is named by its host and its HTTP port.
        let port = process.server.address(Port::Http).port();
        Self {
            victim: Some(process.who),
            ..Self::about(kinds, &format!(":{port}"))
        }
    }

    /// Processes that cannot reach a scorer name it by its gRPC address.
    pub(crate) fn scorer(kinds: &[&'static str], scorer: &Scorer) -> Self {
        let unreached = Self::about(&["scorer_unreachable"], &loopback(scorer.grpc).to_string());
        Self::process(kinds, &scorer.member).or(unreached)
    }

    pub(crate) fn store_node(id: u64) -> Self {
        Self::about(&["store_node_absent"], &format!("node {id} "))
    }

    /// Nodes that run report their lost majority. Otherwise only the scorers can tell.
    pub(crate) fn whole_store(cluster: &Cluster) -> Self {
        let nodes = cluster.nodes.iter();
        let reporting = nodes.filter(|_| cluster.settings.backend == Backend::Raft);
        let vanished = reporting.map(|node| Self::process(&["process_vanished"], &node.member));

        vanished.fold(Self::new(&["store_no_majority", "index_stale"]), Self::or)
    }

    pub(crate) fn or(mut self, other: Self) -> Self {
        self.accepted.extend(other.accepted);
        self.victim = self.victim.or(other.victim);
        self
    }

    fn is_named_by(&self, finding: &Finding) -> bool {
        self.accepted
            .iter()
            .any(|(kind, name)| finding.kind == *kind && finding.subject.contains(name))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let accepted = self.accepted.iter();
        let described = accepted.map(|(kind, name)| format!("{kind} {name}").trim().to_owned());
        f.write_str(&Vec::from_iter(described).join(" or "))
    }
}

impl World {
    pub(crate) fn diagnoses_faults(&self) -> bool {
        self.cluster.settings.diagnoses_faults()
    }

    /// A fault in a system that is still starting has fewer symptoms. A new store has no leases before
    /// its format has switched, and a large fleet takes a while to be indexed.
    pub(crate) async fn await_steady_state(&self) -> Result<()> {
        self.step("wait for the newest format, and for all engines");
        let has_store = self.backend() != Backend::Standalone;
        let mut client = Client::new(self.cluster.scorers[0].grpc)?;

        retry(self.cluster.settings.settle_limit, async || {
            if has_store {
                let rules = self.cluster.rules_version().await;
                ensure!(rules == Some(Rules::NEWEST.0), "the format is {rules:?}");
            }

            let (listed, _) = client.endpoints().await?;
            for number in 0..self.fleet.size() {
                let address = self.fleet.engine(number).await.address.clone();
                let is_listed = listed.iter().any(|row| row.address == address);
                ensure!(is_listed, "{address} is not listed");
            }
            Ok(())
        })
        .await?;

        sleep(FIRST_RENEWAL).await;
        Ok(())
    }

    /// As [`Self::hold_fault`], but the fault also lasts until the first finding names its cause.
    pub(crate) async fn hold_until_diagnosed(&self, wanted: Duration, cause: &Cause) {
        if !self.diagnoses_faults() {
            return self.hold_fault(wanted).await;
        }

        let time = self.fault_time(wanted.max(BEYOND_GRACE));
        if let Err(error) = self.diagnose(time, cause).await {
            self.findings.violation(RULE, format!("{error:#}"));
        }
    }

    /// Asks `doctor` for at least `time`. Every text counts for the limit on lines.
    async fn diagnose(&self, time: Duration, cause: &Cause) -> Result<()> {
        let doctor = self.doctor_beside(cause.victim)?;
        let began = Instant::now();
        let limit = time + self.cluster.settings.settle_limit;
        let mut longest_text = String::new();
        let mut named_after = None;

        let first = loop {
            sleep(POLL_INTERVAL).await;
            let first = self.first_finding(&doctor, cause).await;
            match &first {
                Ok(_) => named_after = named_after.or_else(|| Some(began.elapsed())),
                Err(error) => {
                    named_after = None;
                    self.findings.log(&format!("{error:#}"));
                }
            }
            if let Ok(text) = doctor.text().await
                && text.lines().count() >= longest_text.lines().count()
            {
                longest_text = text;
            }

            let end = if first.is_ok() { time } else { limit };
            if began.elapsed() >= end {
                break first;
            }
        };

        let lines = longest_text.lines().count();
        self.findings
            .log(&format!("doctor's longest text:\n{longest_text}"));
        let first = first.with_context(|| format!("expected {cause} first, for {limit:?}"))?;
        self.findings
            .measure("diagnosed after", named_after.unwrap_or_default());
        self.findings.diagnosed(&format!("{lines} lines, {first}"));

        ensure!(lines > 0, "doctor prints no text");
        ensure!(
            lines <= LINES_MAX,
            "doctor prints {lines} lines, expected at most {LINES_MAX}:\n{longest_text}"
        );
        Ok(())
    }

    fn doctor_beside(&self, victim: Option<NetworkParty>) -> Result<Doctor<'_>> {
        let cluster = &self.cluster;
        let scorers = cluster.scorers.iter();
        let scorer = scorers.min_by_key(|scorer| Some(scorer.member.who) == victim);
        let scorer = scorer.context("no scorer")?;
        Ok(Doctor { cluster, scorer })
    }

    /// Fails unless the finding names the cause.
    async fn first_finding(&self, doctor: &Doctor<'_>, cause: &Cause) -> Result<Finding> {
        let mut findings = doctor.findings().await?.into_iter();
        let first = findings.find(|finding| !self.is_caused_by_setup(finding));
        let first = first.context("doctor finds nothing")?;

        ensure!(cause.is_named_by(&first), "the first is: {first}");
        Ok(first)
    }

    /// Waits until no scorer has a finding.
    pub(crate) async fn await_no_findings(&self) {
        self.step("wait until doctor finds nothing");
        let cluster = &self.cluster;
        let began = Instant::now();

        let ended = retry(cluster.settings.settle_limit, async || {
            for scorer in &cluster.scorers {
                let mut findings = Doctor { cluster, scorer }.findings().await?;
                findings.retain(|finding| !self.is_caused_by_setup(finding));
                findings.retain(|finding| !self.outlasts_recovery(finding));

                if let [first, others @ ..] = &findings[..] {
                    let (who, more) = (scorer.member.who, others.len());
                    bail!("{who} still has this finding and {more} more: {first}");
                }
            }
            Ok(())
        });

        match ended.await {
            Ok(()) => self.findings.measure("no findings after", began.elapsed()),
            Err(error) => self.findings.violation(RULE, format!("{error:#}")),
        }
    }

    /// Whether the finding is true without any fault.
    fn is_caused_by_setup(&self, finding: &Finding) -> bool {
        // The disk of a busy machine may really be slow.
        finding.kind == "store_slow_disk" && self.cluster.settings.scenario != Scenario::SlowDisks
    }

    /// Whether the finding rightly stays, because the scenario does not apply its remedy.
    fn outlasts_recovery(&self, finding: &Finding) -> bool {
        // Ingestors and scorers keep the addresses of nodes that have moved or were replaced.
        let is_current = |own: &String| finding.subject.contains(own);
        finding.kind == "store_address_unused" && !self.cluster.addresses().iter().any(is_current)
    }
}
