//! Keeps all copies of a store's state equal. Each process offers the format version (`Rules`) and
//! the block limit that it supports, and one configuration is chosen from the offers. Copies that
//! differ nevertheless are reported.
//!
//! | store | identity of the history | offers are collected | a copy is compared with |
//! |---|---|---|---|
//! | embedded | random | from its settings, when it opens | |
//! | Raft | the cluster's number | by the leader, every 2 s | the leader, every 2 s |
//! | Redis | the first revision | by every process, every second; they last 30 s | each checkpoint |
//!
//! While a voter is silent, two Raft nodes that differ have no majority, and the leader's state stays.

use std::time::Duration;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use proto_model::{Batch, Command, Configuration, HistoryId, Revision, Rules};

/// How long an incident that is over stays a finding, so that an operator can see it.
pub(crate) const INCIDENT_SHOWN: Duration = Duration::from_secs(600);

/// What one process can apply, and the limit that it is set to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfigurationOffer {
    pub rules: Rules,
    pub blocks: u64,
    /// Whether `blocks` is only the upper bound of a limit that follows from the store's memory.
    pub is_default: bool,
    /// The blocks that fit into memory. `None` if that is unknown.
    pub capacity: Option<u64>,
}

/// Reports a limit in force that is higher than this process's own.
#[derive(Debug)]
pub struct AgreementFindings {
    own: ConfigurationOffer,
    reporter: FindingReporter,
}

impl AgreementFindings {
    #[must_use]
    pub fn new(own: ConfigurationOffer) -> Self {
        Self {
            own,
            reporter: FindingReporter::default(),
        }
    }

    pub fn report(&self, in_force: Option<Configuration>) {
        let blocks_in_force = in_force.map(|agreed| agreed.blocks);
        let found = self.own.limit_finding(blocks_in_force);
        self.reporter.set(Vec::from_iter(found));
    }
}

impl ConfigurationOffer {
    /// The offer of a process that says nothing about memory.
    #[must_use]
    pub fn fixed(rules: Rules, blocks: u64) -> Self {
        Self {
            rules,
            blocks,
            is_default: false,
            capacity: None,
        }
    }

    /// Stands for a process that does not answer. It may ask for the highest limit, or have the
    /// least memory.
    #[must_use]
    pub fn of_silent(current: Option<Configuration>) -> Self {
        let blocks = current.map(|current| current.blocks);
        Self {
            capacity: blocks,
            ..Self::fixed(Rules::MINIMUM, blocks.unwrap_or(0))
        }
    }

    /// A finding if the store holds more than this process is set to.
    fn limit_finding(self, blocks_in_force: Option<u64>) -> Option<Finding> {
        let blocks = blocks_in_force.filter(|blocks| *blocks > self.blocks)?;
        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::StoreBlocksDiffer,
            subject: "store.blocks".to_owned(),
            seen: format!(
                "{} in this process, but the store applies {blocks}, the highest of its processes",
                self.blocks
            ),
            expected: "one value in all processes of the store".to_owned(),
            fix: "set store.blocks alike everywhere, and restart one process at a time".into(),
        })
    }
}

/// The configuration that is to replace `current`, if any. `offers` has one item for each process
/// of the store. `held` is the number of blocks in the index, if the caller has it.
///
/// The rules are the highest that all can apply. They are at least [`Rules::MINIMUM`], and never go
/// back. The limit is the highest that any asks for,
/// so that one process with a low limit does not cost the others their blocks. A
/// process without a setting asks for what fits into the smallest memory, once all state theirs.
#[must_use]
pub fn negotiate(
    history: HistoryId,
    current: Option<Configuration>,
    offers: &[ConfigurationOffer],
    held: Option<u64>,
) -> Option<Configuration> {
    let rules = offers.iter().map(|offer| offer.rules).min()?;

    // `None` is less than any number.
    let smallest = offers.iter().map(|offer| offer.capacity).min()?;
    let asked = offers.iter().map(|offer| match smallest {
        Some(capacity) if offer.is_default => {
            let in_force = current.map_or(offer.blocks, |current| current.blocks);
            default_limit(capacity, in_force, held).min(offer.blocks)
        }
        _ => offer.blocks,
    });

    let agreed = Configuration {
        history,
        rules: rules.max(Rules::MINIMUM).max(Rules::of(current)),
        blocks: asked.max()?,
    };
    (Some(agreed) != current).then_some(agreed)
}

/// A store at its limit drops whole tiers, so a limit falls no further than to 1.25 times the blocks
/// held. It never rises beyond `capacity`, or it would grow with them.
fn default_limit(capacity: u64, in_force: u64, held: Option<u64>) -> u64 {
    let Some(held) = held else {
        return capacity.max(in_force);
    };

    let floor = in_force.min(held + held.div_ceil(4));
    if floor <= capacity {
        return capacity;
    }

    // Each change is an entry of the log, so the limit does not follow every removal.
    let is_small_step = floor > in_force - in_force / 10;
    if is_small_step { in_force } else { floor }
}

/// The batch that puts a configuration in force.
#[must_use]
pub fn configuring(configuration: Configuration, is_restored: bool) -> Batch {
    let commands = vec![Command::Configure {
        configuration,
        is_restored,
    }];
    Batch { commands }
}

/// Raises the finding that this process's copy of `store` differed and is loaded again.
pub fn report_divergence(store: &str, revision: Revision) {
    let reporter = FindingReporter::default();
    reporter.set(vec![Finding {
        level: Level::Warning,
        kind: FindingKind::IndexDiverged,
        subject: format!("the copy of {store}"),
        seen: format!(
            "its hash differed at revision {}, so it is loaded again: the store went back, or a copy was computed otherwise",
            revision.0
        ),
        expected: "equal copies at one revision".to_owned(),
        fix: "none if data was put back, or store.blocks differed before an upgrade; otherwise check this machine's memory, and report a bug".to_owned(),
    }]);

    tokio::spawn(async move {
        tokio::time::sleep(INCIDENT_SHOWN).await;
        reporter.clear();
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_common_rules_and_highest_block_limit() {
        let offer = |rules, blocks| Some(ConfigurationOffer::fixed(Rules(rules), blocks));
        let of = |(rules, blocks)| Configuration {
            history: HistoryId(1),
            rules: Rules(rules),
            blocks,
        };

        for (current, offers, expected) in [
            (None, [offer(5, 5), offer(5, 9)], Some((5, 9))),
            (None, [offer(5, 5), None], Some((5, 5))),
            (Some((2, 5)), [offer(5, 5), offer(1, 5)], Some((5, 5))),
            (Some((2, 5)), [offer(5, 5), None], Some((5, 5))),
            (Some((5, 5)), [offer(5, 5), offer(6, 5)], None),
            (Some((5, 5)), [offer(6, 5), None], None),
            (Some((5, 5)), [offer(6, 5), offer(6, 5)], Some((6, 5))),
            (Some((6, 5)), [offer(5, 9), None], Some((6, 9))),
            (Some((5, 9)), [offer(5, 5), None], None),
            (Some((5, 9)), [offer(5, 5), offer(5, 5)], Some((5, 5))),
        ] {
            let current = current.map(of);
            let offers =
                offers.map(|offer| offer.unwrap_or_else(|| ConfigurationOffer::of_silent(current)));
            let agreed = negotiate(HistoryId(1), current, &offers, None);
            assert_eq!(agreed, expected.map(of), "{current:?}, {offers:?}");
        }
    }

    const DEFAULT_MAX: u64 = 1000;

    fn fitting(capacity: u64) -> ConfigurationOffer {
        ConfigurationOffer {
            is_default: true,
            capacity: Some(capacity),
            ..ConfigurationOffer::fixed(Rules::NEWEST, DEFAULT_MAX)
        }
    }

    fn with_limit(blocks: u64) -> Option<Configuration> {
        Some(Configuration {
            history: HistoryId(1),
            rules: Rules::NEWEST,
            blocks,
        })
    }

    fn next_limit(in_force: u64, offers: &[ConfigurationOffer], held: Option<u64>) -> u64 {
        let agreed = negotiate(HistoryId(1), with_limit(in_force), offers, held);
        agreed.map_or(in_force, |agreed| agreed.blocks)
    }

    #[test]
    fn default_block_limit_follows_the_smallest_memory_once_all_processes_state_theirs() {
        let unknown_memory = |blocks| ConfigurationOffer::fixed(Rules::NEWEST, blocks);
        let set = |blocks| ConfigurationOffer {
            capacity: Some(100),
            ..unknown_memory(blocks)
        };
        let silent = ConfigurationOffer::of_silent(with_limit(200));

        for (offers, expected) in [
            ([fitting(100), fitting(300)], 100),
            ([fitting(400), fitting(300)], 300),
            ([fitting(4000), fitting(3000)], DEFAULT_MAX),
            ([fitting(100), unknown_memory(DEFAULT_MAX)], DEFAULT_MAX),
            ([fitting(100), unknown_memory(5)], DEFAULT_MAX),
            ([fitting(100), silent], 200),
            ([fitting(300), silent], 200),
            ([fitting(100), set(5000)], 5000),
            ([fitting(100), set(5)], 100),
            ([set(7), set(5)], 7),
        ] {
            assert_eq!(next_limit(200, &offers, Some(10)), expected, "{offers:?}");
        }
    }

    #[test]
    fn default_block_limit_falls_only_to_a_quarter_above_the_index_and_does_not_grow_with_it() {
        for (in_force, held, expected) in [
            (DEFAULT_MAX, Some(400), 500),
            (DEFAULT_MAX, None, DEFAULT_MAX),
            (500, Some(500), 500),
            (500, Some(390), 500),
            (500, Some(200), 250),
            (105, Some(80), 100),
            (100, Some(100), 100),
            (50, Some(50), 100),
            (50, None, 100),
        ] {
            let limit = next_limit(in_force, &[fitting(100)], held);
            assert_eq!(limit, expected, "from {in_force} with {held:?}");
        }
    }
}
