//! Chooses the master from the seed nodes' reports, which differ during a failover or a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::ASK_EVERY;
use super::ask::MasterReport;
use crate::error::LinkError;

/// How long a report counts.
const REPORT_TTL: Duration = ASK_EVERY.saturating_mul(4);

/// How long the first choice waits for all configured seed nodes. The quickest may be outdated.
const FIRST_WAIT: Duration = Duration::from_millis(500);

/// Most seed nodes that are asked besides the configured ones.
const LEARNT_MAX: usize = 8;

pub(super) struct SeedNodes {
    configured: BTreeSet<String>,
    /// Addresses that other seed nodes have named.
    learnt: BTreeSet<String>,
    /// The last report of each seed node that has ever answered.
    reports: BTreeMap<String, ReceivedReport>,
    /// The seed nodes whose last query failed.
    errors: BTreeMap<String, String>,
    /// The master, and the epoch in which it was last named.
    chosen: Option<(String, u64)>,
    started: Instant,
}

struct ReceivedReport {
    report: MasterReport,
    received_at: Instant,
}

impl ReceivedReport {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.received_at + REPORT_TTL
    }
}

impl SeedNodes {
    pub(super) fn new(configured: &[String], now: Instant) -> Self {
        Self {
            configured: configured.iter().cloned().collect(),
            learnt: BTreeSet::new(),
            reports: BTreeMap::new(),
            errors: BTreeMap::new(),
            chosen: None,
            started: now,
        }
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.configured.union(&self.learnt).cloned().collect()
    }

    /// Returns whether the seed node is to be asked again.
    pub(super) fn record(
        &mut self,
        address: &str,
        report: Result<MasterReport, LinkError>,
        now: Instant,
    ) -> bool {
        match report {
            Ok(report) if self.is_stranger(address, &report, now) => {
                self.reports.remove(address);
            }
            Ok(report) => {
                self.errors.remove(address);
                let received = ReceivedReport {
                    report,
                    received_at: now,
                };
                self.reports.insert(address.to_owned(), received);
                self.learn(now);
            }
            Err(error) => {
                let before = self.errors.insert(address.to_owned(), error.to_string());
                if before.is_none() && self.configured.contains(address) {
                    tracing::warn!(address, %error, "an address of Redis does not name the master");
                }
            }
        }

        let is_wanted = |seed_node: &str| {
            self.configured.contains(seed_node) || self.learnt.contains(seed_node)
        };
        self.reports.retain(|seed_node, _| is_wanted(seed_node));
        self.errors.retain(|seed_node, _| is_wanted(seed_node));
        is_wanted(address)
    }

    /// Whether a learnt address leads to another deployment of Redis, whose epochs mean nothing
    /// here. Only a configured seed node that answers can show that.
    fn is_stranger(&self, address: &str, report: &MasterReport, now: Instant) -> bool {
        let configured = self
            .configured
            .iter()
            .filter_map(|own| self.reports.get(own));
        let own: Vec<_> = configured
            .filter(|own| own.is_recent(now))
            .map(|own| &own.report)
            .collect();
        if own.is_empty()
            || self.configured.contains(address)
            || own.iter().any(|own| own.master == report.master)
        {
            return false;
        }

        let named = own.iter().flat_map(|own| &own.other_seed_nodes);
        let mut known: BTreeSet<_> = named.chain(&self.configured).map(String::as_str).collect();
        // Sentinels go on naming an address that a stranger has got, so being named is not enough.
        let is_named = known.remove(address);
        let names_a_known_one = report
            .other_seed_nodes
            .iter()
            .any(|other| known.contains(other.as_str()));
        !(is_named && names_a_known_one)
    }

    fn learn(&mut self, now: Instant) {
        let named = self.recent(now).flat_map(|report| &report.other_seed_nodes);
        // A Sentinel does not name itself, and those that named it may have gone silent.
        let answering = self
            .reports
            .iter()
            .filter(|(_, received)| received.is_recent(now))
            .map(|(address, _)| address);

        let mut learnt = BTreeSet::new();
        for address in named.chain(answering) {
            if learnt.len() < LEARNT_MAX && !self.configured.contains(address) {
                learnt.insert(address.clone());
            }
        }
        self.learnt = learnt;
    }

    /// The master of the newest epoch; within an epoch, the one that most seed nodes name. An older
    /// epoch than the chosen one needs a majority: Sentinels that are set up anew count from 0.
    pub(super) fn choose(&mut self, now: Instant) -> Option<String> {
        let current = self.chosen.as_ref().map(|(address, _)| address);
        let has_responded = |seed_node: &String| {
            self.reports.contains_key(seed_node) || self.errors.contains_key(seed_node)
        };
        let is_too_early =
            now < self.started + FIRST_WAIT && !self.configured.iter().all(has_responded);
        if current.is_none() && is_too_early {
            return None;
        }

        let best = self.recent(now).max_by_key(|report| {
            let votes = self.votes(&report.master, now);
            (report.epoch, votes, Some(&report.master) == current)
        });
        let epoch = self.chosen.as_ref().map_or(0, |(_, epoch)| *epoch);
        if let Some(best) = best
            && (best.epoch >= epoch || self.has_majority(&best.master, now))
        {
            if let Some(from) = current.filter(|current| **current != best.master) {
                tracing::warn!(from, to = best.master, "Redis has another master");
            }
            self.chosen = Some((best.master.clone(), best.epoch));
        }

        self.chosen.as_ref().map(|(address, _)| address.clone())
    }

    pub(super) fn majority_agrees(&self, now: Instant) -> bool {
        let chosen = self.chosen.as_ref();
        chosen.is_some_and(|(address, _)| self.has_majority(address, now))
    }

    /// Why no master is known, once every configured seed node has failed or been silent for
    /// `limit`.
    pub(super) fn failures(&self, now: Instant, limit: Duration) -> Option<String> {
        let mut reasons = Vec::new();
        for address in &self.configured {
            match self.errors.get(address) {
                Some(error) => reasons.push(format!("{address}: {error}")),
                None if now >= self.started + limit => {
                    reasons.push(format!("{address}: no response"))
                }
                None => return None,
            }
        }
        Some(reasons.join("; "))
    }

    /// A learnt address that has never answered does not count: it may be behind a NAT.
    fn has_majority(&self, master: &str, now: Instant) -> bool {
        let answered = |address: &&String| self.reports.contains_key(*address);
        let voters = self.configured.len() + self.learnt.iter().filter(answered).count();
        2 * self.votes(master, now) > voters
    }

    fn votes(&self, master: &str, now: Instant) -> usize {
        self.recent(now)
            .filter(|report| report.master == master)
            .count()
    }

    fn recent(&self, now: Instant) -> impl Iterator<Item = &MasterReport> {
        self.reports
            .values()
            .filter(move |received| received.is_recent(now))
            .map(|received| &received.report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Bench {
        seed_nodes: SeedNodes,
        now: Instant,
    }

    impl Bench {
        fn of(configured: &[&str]) -> Self {
            let configured: Vec<_> = configured.iter().map(|it| (*it).to_owned()).collect();
            let now = Instant::now();
            let seed_nodes = SeedNodes::new(&configured, now);
            Self { seed_nodes, now }
        }

        /// Each of `a`, `b` and `c` names the other two. Returns the choice.
        fn says(&mut self, seed_node: &str, master: &str, epoch: u64) -> String {
            let others = ["a", "b", "c"]
                .into_iter()
                .filter(|other| *other != seed_node);
            let report = MasterReport {
                master: master.to_owned(),
                epoch,
                other_seed_nodes: others.map(str::to_owned).collect(),
            };
            self.seed_nodes.record(seed_node, Ok(report), self.now);
            self.seed_nodes.choose(self.now).unwrap_or_default()
        }
    }

    #[test]
    fn master_discovery_prefers_newest_epoch_unless_a_majority_disagrees() {
        let mut bench = Bench::of(&["a", "b", "c"]);
        assert_eq!(bench.says("a", "old", 0), "", "the others may know better");
        bench.says("b", "old", 0);
        assert_eq!(bench.says("c", "new", 1), "new");
        bench.now += REPORT_TTL;
        assert_eq!(bench.says("a", "old", 0), "new");
        assert!(!bench.seed_nodes.majority_agrees(bench.now));
        assert_eq!(bench.says("b", "old", 0), "old");
        assert!(bench.seed_nodes.majority_agrees(bench.now));
    }

    #[test]
    fn master_discovery_without_epochs_follows_most_responding_nodes() {
        let mut bench = Bench::of(&["a"]);
        assert_eq!(bench.says("a", "old", 0), "old");
        assert_eq!(bench.seed_nodes.addresses(), ["a", "b", "c"]);
        assert_eq!(bench.says("b", "new", 0), "old", "a tie changes nothing");
        assert_eq!(bench.says("c", "new", 0), "new");
        bench.now += REPORT_TTL;
        assert_eq!(bench.says("a", "third", 0), "third");
    }

    #[test]
    fn master_discovery_keeps_learnt_nodes_when_their_source_goes_silent() {
        let mut bench = Bench::of(&["a"]);
        bench.says("a", "old", 0);
        bench.now += REPORT_TTL;
        bench.says("b", "old", 0);
        assert_eq!(bench.seed_nodes.addresses(), ["a", "b", "c"]);
        assert_eq!(bench.says("b", "new", 1), "new");
    }

    #[test]
    fn master_discovery_drops_foreign_nodes_once_a_configured_one_responds() {
        let mut bench = Bench::of(&["a"]);
        // A stranger has got the address of `c`.
        let strangers_speak = |bench: &mut Bench| {
            for (seed_node, other) in [("c", "x"), ("x", "c")] {
                let report = MasterReport {
                    master: "foreign".to_owned(),
                    epoch: 9,
                    other_seed_nodes: vec![other.to_owned()],
                };
                bench.seed_nodes.record(seed_node, Ok(report), bench.now);
            }
        };
        bench.says("a", "own", 1);
        bench.now += REPORT_TTL;
        strangers_speak(&mut bench);
        assert_eq!(bench.says("a", "own", 1), "foreign");

        strangers_speak(&mut bench);

        assert_eq!(bench.says("b", "own", 1), "own");
        assert_eq!(bench.seed_nodes.addresses(), ["a", "b", "c"]);
    }

    #[test]
    fn master_discovery_fails_when_every_address_fails_or_times_out() {
        let Bench {
            mut seed_nodes,
            now,
        } = Bench::of(&["a", "b"]);
        seed_nodes.record("a", Err(LinkError::Redis("refused".to_owned())), now);
        assert_eq!(seed_nodes.failures(now, REPORT_TTL), None);
        let reasons = seed_nodes.failures(now + REPORT_TTL, REPORT_TTL);
        assert_eq!(reasons.as_deref(), Some("a: refused; b: no response"));
    }
}
