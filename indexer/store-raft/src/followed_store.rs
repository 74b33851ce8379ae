//! Keeps an ingestor or a scorer from switching to the wrong Raft store when IP addresses are
//! reused. It remembers the id and the members of the store in use.
//!
//! A store with another id may answer at a configured address. It is either the successor of the
//! known store, as after a restore, or an unrelated store that a stale DNS record leads to. A
//! successor has a member at an address that the client knows. Any other store is followed only once
//! stale DNS records must have expired, which is after a minute in which the known store has not
//! answered.

use std::time::Duration;

use futures::future::BoxFuture;
use indexer_store::grpc::{RemoteSettings, RemoteStore};
use tokio::time::{Instant, sleep};

use crate::admin::ClusterStatus;
use crate::remote_status::{DNS_DELAY_MAX, StatusClient, is_current};

const LEARN_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces [`LEARN_INTERVAL`] while no store serves. A successor refuses the client until it is learnt.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically gives a client the store's id and members, so that the client outlives the nodes that
/// it was configured with, and uses no other store. Never returns.
pub fn learn_members(store: RemoteStore, settings: RemoteSettings) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut followed = StoreIdentityTracker::new(settings.addresses.clone());
        loop {
            let configured = StatusClient::new(&settings.addresses, settings.tls.as_ref());
            let statuses = configured
                .statuses_until(|status| followed.is_certain(status))
                .await;
            let at_configured: Vec<_> = statuses
                .iter()
                .filter_map(ObservedStoreMembership::of)
                .collect();

            let mut at_members = None;
            if !at_configured.iter().any(|seen| followed.is_known(seen)) {
                let members = StatusClient::new(&followed.known.members, settings.tls.as_ref());
                at_members = members
                    .best_status()
                    .await
                    .as_ref()
                    .and_then(ObservedStoreMembership::of);
            }

            match followed.update(at_configured, at_members) {
                Some(seen) => {
                    store.learn_members(seen.cluster.as_deref(), seen.members);
                    sleep(LEARN_INTERVAL).await;
                }
                None => sleep(SEARCH_INTERVAL).await,
            }
        }
    })
}

/// A store that serves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ObservedStoreMembership {
    cluster: Option<String>,
    members: Vec<String>,
}

impl ObservedStoreMembership {
    fn of(status: &ClusterStatus) -> Option<Self> {
        let own = status
            .nodes
            .iter()
            .filter(|member| !status.is_foreign(member));
        is_current(status).then(|| Self {
            cluster: status.cluster.clone(),
            members: own.map(|member| member.address.clone()).collect(),
        })
    }

    fn members_among(&self, addresses: &[String]) -> usize {
        let members = self.members.iter();
        members.filter(|member| addresses.contains(member)).count()
    }
}

struct StoreIdentityTracker {
    configured: Vec<String>,
    known: ObservedStoreMembership,
    /// Whether the known store has ever had a member at a configured address.
    was_configured: bool,
    /// Since when the configured addresses lead only to other stores.
    others_since: Option<Instant>,
}

impl StoreIdentityTracker {
    fn new(configured: Vec<String>) -> Self {
        Self {
            configured,
            known: ObservedStoreMembership::default(),
            was_configured: false,
            others_since: None,
        }
    }

    fn is_known(&self, seen: &ObservedStoreMembership) -> bool {
        seen.cluster == self.known.cluster
    }

    /// Whether no other node need be asked.
    fn is_certain(&self, status: &ClusterStatus) -> bool {
        let half = self.configured.len() / 2;
        ObservedStoreMembership::of(status)
            .is_some_and(|seen| seen.members_among(&self.configured) > half)
    }

    /// Takes the stores at the configured and at the learnt addresses. Returns the one to follow.
    fn update(
        &mut self,
        at_configured: Vec<ObservedStoreMembership>,
        at_members: Option<ObservedStoreMembership>,
    ) -> Option<ObservedStoreMembership> {
        let rank = |seen: &ObservedStoreMembership| {
            (seen.members_among(&self.configured), self.is_known(seen))
        };
        let best = at_configured.into_iter().max_by_key(rank);
        if best.as_ref().is_some_and(|best| !self.is_known(best)) {
            self.others_since.get_or_insert_with(Instant::now);
        } else {
            self.others_since = None;
        }

        let chosen = match at_members.filter(|seen| self.is_known(seen)) {
            // The store has outlived its configured nodes, whose addresses are free for others.
            Some(known) if self.was_configured => known,
            known => best.filter(|best| self.may_follow(best)).or(known)?,
        };

        if !self.is_known(&chosen) {
            tracing::info!(cluster = chosen.cluster, members = ?chosen.members, "following a store");
            self.was_configured = false;
            self.others_since = None;
        }
        self.was_configured |= chosen.members_among(&self.configured) > 0;
        self.known = chosen.clone();
        Some(chosen)
    }

    fn may_follow(&self, seen: &ObservedStoreMembership) -> bool {
        let is_successor =
            seen.members_among(&self.configured) > 0 || seen.members_among(&self.known.members) > 0;
        let has_lasted = self
            .others_since
            .is_some_and(|since| since.elapsed() >= DNS_DELAY_MAX);
        self.known.cluster.is_none() || self.is_known(seen) || is_successor || has_lasted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(cluster: &str, members: &[&str]) -> ObservedStoreMembership {
        ObservedStoreMembership {
            cluster: Some(cluster.to_owned()),
            members: members.iter().map(|&member| member.to_owned()).collect(),
        }
    }

    fn own() -> ObservedStoreMembership {
        store("own", &["a:1", "b:1", "c:1"])
    }

    fn stranger() -> ObservedStoreMembership {
        store("stranger", &["x:1"])
    }

    fn following(first: ObservedStoreMembership) -> StoreIdentityTracker {
        let mut followed = StoreIdentityTracker::new(own().members);
        assert_eq!(followed.update(vec![first.clone()], None), Some(first));
        followed
    }

    #[tokio::test(start_paused = true)]
    async fn client_switches_to_foreign_store_only_after_dns_delay() {
        let mut followed = following(own());

        assert_eq!(followed.update(vec![own(), stranger()], None), Some(own()));
        assert_eq!(followed.update(vec![stranger()], None), None);

        sleep(DNS_DELAY_MAX).await;
        assert_eq!(followed.update(vec![stranger()], None), Some(stranger()));
    }

    #[test]
    fn client_switches_at_once_to_store_at_configured_addresses() {
        let restored = store("restored", &["a:1"]);

        let after_restore = following(own()).update(vec![restored.clone()], None);
        let after_wrong_start = following(stranger()).update(vec![own()], Some(stranger()));

        assert_eq!(after_restore, Some(restored));
        assert_eq!(after_wrong_start, Some(own()));
    }

    #[test]
    fn client_stays_with_its_moved_store_when_another_takes_the_configured_address() {
        let moved = store("own", &["d:1"]);

        let chosen = following(own()).update(vec![store("other", &["a:1"])], Some(moved.clone()));

        assert_eq!(chosen, Some(moved));
    }
}
