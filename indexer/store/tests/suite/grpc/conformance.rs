//! The suite for stores, over loopback.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use indexer_store::conformance::RequiredStoreSetup;
use indexer_store::grpc::{RemoteSettings, RemoteStore};
use indexer_store::{
    AppendError, Appended, EmbeddedSettings, EmbeddedStore, IndexWatch, IndexWriter, StateSettings,
    WatchStream,
};
use proto_model::Batch;

use super::node::{Node, quick};
use super::writers::Follower;

/// A client and the nodes that it needs.
struct OverLoopback {
    client: RemoteStore,
    _nodes: Vec<Node>,
}

#[async_trait]
impl IndexWriter for OverLoopback {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        self.client.append(batch).await
    }
}

impl IndexWatch for OverLoopback {
    fn watch_from(&self, after: Option<indexer_store::Position>) -> WatchStream {
        self.client.watch_from(after)
    }
}

fn store(setup: RequiredStoreSetup) -> Arc<EmbeddedStore> {
    let state = match setup {
        RequiredStoreSetup::Plain => quick(),
        RequiredStoreSetup::ShortRing => StateSettings {
            ring_bytes: 1 << 14,
            ..quick()
        },
    };
    Arc::new(EmbeddedStore::in_memory(EmbeddedSettings {
        state,
        ..Default::default()
    }))
}

fn client(nodes: &[Node]) -> RemoteStore {
    let mut options = RemoteSettings::new(nodes.iter().map(Node::address).collect());
    options.watch_patience = Duration::from_secs(60);
    RemoteStore::connect(options).expect("valid options")
}

mod one_node {
    use super::*;

    async fn make(setup: RequiredStoreSetup) -> OverLoopback {
        let nodes = vec![Node::of(&store(setup)).await];
        OverLoopback {
            client: client(&nodes),
            _nodes: nodes,
        }
    }

    indexer_store::conformance_suite!(make);
}

/// Two nodes with one history; only one of them takes batches.
mod leader_and_follower {
    use super::*;

    async fn make(setup: RequiredStoreSetup) -> OverLoopback {
        let store = store(setup);
        let leader = Node::of(&store).await;
        let (follower, _) = Follower::of(Some(leader.address()));
        let follower = Node::start(&follower, &store, Default::default()).await;
        let nodes = vec![follower, leader];
        OverLoopback {
            client: client(&nodes),
            _nodes: nodes,
        }
    }

    indexer_store::conformance_suite!(make);
}
