//! The replicas of all stores that one scorer follows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use indexer_store::IndexWatch;
use proto_api::v1::StoreStanding;
use proto_api::{ReplicaState, limits};
use proto_model::{Endpoint, EndpointError, Revision};
use scorer_analytics::{ComputedBlockCounter, SeenBlocks};
use scorer_index::IndexLimits;
use tokio::time::{Instant, timeout};

use crate::content::ReplicaContent;
use crate::memory::MemoryShare;
use crate::replica::Replica;
use crate::settings::FollowSettings;

/// How long a new scorer waits for stores that cannot be reached.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it waits for a store whose snapshot keeps arriving, and never ends.
const LOADING_TIMEOUT: Duration = Duration::from_secs(600);

const LOADING_TICK: Duration = Duration::from_millis(250);

/// One replica per store, in the configured order. Clones share the replicas.
#[derive(Debug, Clone)]
pub struct Replicas {
    all: Arc<[Arc<Replica>]>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaListError {
    #[error("no store to follow; name at least one")]
    None,
    #[error("{count} stores; a scorer follows at most {max}", max = limits::STORES)]
    TooMany { count: usize },
    #[error("cluster of store {number}")]
    Label {
        number: usize,
        source: EndpointError,
    },
    #[error("two stores are called {name}; give each a cluster of its own")]
    SameName { name: String },
}

/// The combined freshness of all replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CombinedReplicaFreshness {
    /// The only store's revision. 0 with several stores, whose revisions are unrelated.
    pub revision: Revision,
    pub age_ms: u64,
    /// With several stores: stale unless all are live.
    pub state: ReplicaState,
    /// Empty with a single store.
    pub stores: Vec<StoreStanding>,
}

impl From<Arc<Replica>> for Replicas {
    fn from(replica: Arc<Replica>) -> Self {
        Self {
            all: Arc::new([replica]),
        }
    }
}

impl Replicas {
    /// Empty replicas, one per entry of `labels`. A label replaces the cluster in the names of that
    /// store's endpoints. `limits` applies to all indexes together.
    pub fn new(
        labels: &[Option<String>],
        limits: IndexLimits,
        settings: FollowSettings,
    ) -> Result<Self, ReplicaListError> {
        match labels.len() {
            0 => return Err(ReplicaListError::None),
            count if count > limits::STORES => return Err(ReplicaListError::TooMany { count }),
            _ => {}
        }

        let mut names = BTreeSet::new();
        let mut all = Vec::with_capacity(labels.len());
        for (share, label) in MemoryShare::of(limits, labels.len()).zip(labels) {
            let number = all.len() + 1;
            if let Some(label) = label {
                let refused = |source| ReplicaListError::Label { number, source };
                Endpoint::new(label, "any").map_err(refused)?;
            }

            let replica = Replica::numbered(number, label.clone(), share, settings);
            let name = replica.name().to_owned();
            if !names.insert(name.clone()) {
                return Err(ReplicaListError::SameName { name });
            }
            all.push(replica);
        }
        Ok(Self { all: all.into() })
    }

    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Replica>> {
        self.all.iter()
    }

    pub fn stored_blocks(&self) -> impl Iterator<Item = &ComputedBlockCounter> {
        self.iter().map(|replica| &replica.stored_blocks)
    }

    pub fn seen_blocks(&self) -> impl Iterator<Item = &SeenBlocks> {
        self.stored_blocks().map(|blocks| &blocks.seen_blocks)
    }

    /// Notes that an engine has got a request's blocks by KV transfer.
    pub fn report_decode_engine(&self, address: &str) {
        for stored_blocks in self.stored_blocks() {
            stored_blocks.report_decode_engine(address);
        }
    }

    pub fn first(&self) -> &Arc<Replica> {
        &self.all[0]
    }

    #[inline]
    pub fn are_several(&self) -> bool {
        self.all.len() > 1
    }

    /// Whether two publishers can be listed by the same name.
    #[inline]
    pub fn may_share_names(&self) -> bool {
        self.are_several() || self.all[0].label().is_some()
    }

    /// Whether any store is loaded, so that queries can be answered.
    pub fn any_complete(&self) -> bool {
        self.iter().any(|replica| replica.is_complete())
    }

    /// Waits for the first snapshot of every store. Losing a store later does not undo this,
    /// because answers stay correct as of their revision.
    pub async fn complete(&self) {
        for replica in self.iter() {
            replica.reached(Revision(0)).await;
        }
    }

    /// Waits for the first snapshot of every store. Any store suffices once the missing ones have sent
    /// nothing for 10 s, because a lost store must not keep new scorers from serving the others.
    ///
    /// `watches` are those that the replicas follow.
    pub async fn ready(&self, watches: &[Arc<dyn IndexWatch>]) {
        let began_at = Instant::now();
        let mut loading_at = began_at;

        while loading_at.elapsed() < STORE_TIMEOUT && began_at.elapsed() < LOADING_TIMEOUT {
            if timeout(LOADING_TICK, self.complete()).await.is_ok() {
                return;
            }
            if self.is_any_loading(watches) {
                loading_at = Instant::now();
            }
        }

        let each = self.iter().map(|replica| replica.reached(Revision(0)));
        select_all(each.map(Box::pin)).await;
    }

    fn is_any_loading(&self, watches: &[Arc<dyn IndexWatch>]) -> bool {
        self.iter().zip(watches).any(|(replica, watch)| {
            !replica.is_complete() && (replica.store_failure().is_none() || watch.is_loading())
        })
    }

    /// The contents in the order of the stores, and their combined freshness. Each age is read before
    /// its content, because a newer snapshot may replace that in between.
    pub fn read(&self) -> (Vec<Arc<ReplicaContent>>, CombinedReplicaFreshness) {
        if !self.are_several() {
            let age_ms = self.first().age_ms();
            let state = self.first().state();
            let content = self.first().content();
            let freshness = CombinedReplicaFreshness {
                revision: content.revision(),
                age_ms,
                state,
                stores: Vec::new(),
            };
            return (vec![content], freshness);
        }

        let mut contents = Vec::new();
        let mut stores = Vec::new();
        for replica in self.iter() {
            let age_ms = replica.age_ms();
            let state = replica.state().into();
            let content = replica.content();
            stores.push(StoreStanding {
                cluster: replica.name().to_owned(),
                revision: content.revision().0,
                age_ms,
                state,
            });
            contents.push(content);
        }

        let are_live = stores
            .iter()
            .all(|store| store.state() == ReplicaState::Live);
        let freshness = CombinedReplicaFreshness {
            revision: Revision(0),
            age_ms: stores.iter().map(|store| store.age_ms).max().unwrap_or(0),
            state: if are_live {
                ReplicaState::Live
            } else {
                ReplicaState::Stale
            },
            stores,
        };
        (contents, freshness)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new(labels: &[Option<&str>]) -> Result<Replicas, ReplicaListError> {
        let labels: Vec<_> = labels
            .iter()
            .map(|label| label.map(str::to_owned))
            .collect();
        Replicas::new(&labels, IndexLimits::default(), FollowSettings::default())
    }

    #[test]
    fn store_names_must_be_unique_valid_and_limited_in_number() {
        let replicas = new(&[Some("east"), None, Some("west")]).expect("valid");
        let names: Vec<_> = replicas.iter().map(|replica| replica.name()).collect();
        assert_eq!(names, ["east", "store-2", "west"]);

        let same = |name: &str| ReplicaListError::SameName {
            name: name.to_owned(),
        };
        assert_eq!(new(&[Some("a"), Some("a")]).err(), Some(same("a")));
        assert_eq!(new(&[Some("store-2"), None]).err(), Some(same("store-2")));

        assert_eq!(new(&[]).err(), Some(ReplicaListError::None));
        assert!(matches!(
            new(&[None, Some("a/b")]),
            Err(ReplicaListError::Label { number: 2, .. })
        ));

        let count = limits::STORES + 1;
        assert_eq!(
            new(&vec![None; count]).err(),
            Some(ReplicaListError::TooMany { count })
        );
    }

    #[test]
    fn freshness_of_several_stores_is_summarized_and_listed_per_store() {
        let replicas = new(&[Some("east"), None]).expect("valid");
        for (replica, revision) in replicas.iter().zip([7, 9]) {
            replica.content().reached(Revision(revision));
        }

        let (_, freshness) = replicas.read();
        assert_eq!(
            (freshness.revision, freshness.state),
            (Revision(0), ReplicaState::Stale)
        );

        let told: Vec<_> = freshness
            .stores
            .iter()
            .map(|store| (&store.cluster[..], store.revision))
            .collect();
        assert_eq!(told, [("east", 7), ("store-2", 9)]);
        assert!(
            freshness
                .stores
                .iter()
                .all(|store| store.state() == ReplicaState::Starting)
        );

        let one = new(&[Some("east")]).expect("valid");
        one.first().content().reached(Revision(7));
        let (_, one) = one.read();
        assert_eq!(
            (one.revision, one.state, one.stores),
            (Revision(7), ReplicaState::Starting, vec![])
        );
    }
}
