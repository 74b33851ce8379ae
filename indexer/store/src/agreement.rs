//! How the processes of a store agree on its configuration, and report copies that differ.
//!
//! | store | identity of the history | offers are collected | a copy is compared with |
//! |---|---|---|---|
//! | embedded | random | from its settings, when it opens | |
//! | Raft | the cluster's number | by the leader, every 2 s | the leader, every 2 s |
//! | Redis | the first revision | by every process, every second; they last 30 s | each checkpoint |
//!
//! While a voter is silent, two Raft nodes that differ have no majority, and the leader's state stays.

use std::time::Duration;

use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use proto_model::{Batch, Command, Configuration, HistoryId, Revision, Rules};

/// How long a copy that was loaded again stays a finding, so that an operator can see it.
const DIVERGENCE_SHOWN: Duration = Duration::from_secs(600);

/// What one process can apply, and the limit that it is set to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    pub rules: Rules,
    pub blocks: u64,
}

impl Offer {
    /// A finding if the store holds more than this process is set to.
    #[must_use]
    pub fn finding(self, blocks_in_force: Option<u64>) -> Option<Diagnosis> {
        let blocks = blocks_in_force.filter(|blocks| *blocks > self.blocks)?;
        Some(Diagnosis {
            level: Level::Warning,
            subject: "store.blocks".to_owned(),
            seen: format!(
                "{} in this process, but the store applies {blocks}, the highest of its processes",
                self.blocks
            ),
            expected: "one value in all processes of the store".to_owned(),
            advice: "set store.blocks alike everywhere, and restart one process at a time".into(),
        })
    }
}

/// The configuration that is to replace `current`, if any. `offers` has one item for each process
/// of the store: `None` for one that does not answer.
///
/// The rules are the highest that all can apply, and never go back. The limit is the highest that
/// any asks for, so that one process with a low limit does not cost the others their blocks.
#[must_use]
pub fn negotiate(
    history: HistoryId,
    current: Option<Configuration>,
    offers: &[Option<Offer>],
) -> Option<Configuration> {
    let silent = Offer {
        rules: Rules::FIRST,
        blocks: current.map_or(0, |current| current.blocks),
    };
    let offers = offers.iter().map(|offer| offer.unwrap_or(silent));
    let rules = offers.clone().map(|offer| offer.rules).min()?;

    let agreed = Configuration {
        history,
        rules: rules.max(Rules::of(current)),
        blocks: offers.map(|offer| offer.blocks).max()?,
    };
    (agreed.rules > Rules::FIRST && Some(agreed) != current).then_some(agreed)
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
    let diagnoses = Diagnoses::default();
    diagnoses.set(vec![Diagnosis {
        level: Level::Warning,
        subject: format!("the copy of {store}"),
        seen: format!(
            "its hash differed at revision {}, so it is loaded again: the store went back, or a copy was computed otherwise",
            revision.0
        ),
        expected: "equal copies at one revision".to_owned(),
        advice: "none if data was put back, or store.blocks differed before an upgrade; otherwise check this machine's memory, and report a bug".to_owned(),
    }]);

    tokio::spawn(async move {
        tokio::time::sleep(DIVERGENCE_SHOWN).await;
        diagnoses.clear();
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_wait_for_all_and_the_highest_limit_applies() {
        let offer = |rules, blocks| {
            let rules = Rules(rules);
            Some(Offer { rules, blocks })
        };
        let of = |(rules, blocks)| Configuration {
            history: HistoryId(1),
            rules: Rules(rules),
            blocks,
        };
        for (current, offers, expected) in [
            (None, [offer(2, 5), offer(2, 9)], Some((2, 9))),
            (None, [offer(2, 5), offer(1, 5)], None),
            (None, [offer(2, 5), None], None),
            (Some((2, 5)), [offer(2, 5), offer(3, 5)], None),
            (Some((2, 5)), [offer(3, 5), offer(3, 5)], Some((3, 5))),
            (Some((2, 5)), [offer(1, 9), None], Some((2, 9))),
            (Some((2, 9)), [offer(2, 5), None], None),
            (Some((2, 9)), [offer(2, 5), offer(2, 5)], Some((2, 5))),
        ] {
            let agreed = negotiate(HistoryId(1), current.map(of), &offers);
            assert_eq!(agreed, expected.map(of), "{current:?}, {offers:?}");
        }
    }
}
