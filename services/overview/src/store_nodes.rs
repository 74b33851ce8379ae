//! The states of the nodes of the Raft stores that a process follows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use indexer_store_raft::{ClusterStatus, MemberFindings, StatusClient, member_state};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::fleet::ComponentStatus;

/// How often a store's members are checked while the operators' page is open.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct StoreNodeStatuses {
    /// The key is a store's configured addresses.
    by_store: Mutex<BTreeMap<Vec<String>, Vec<ComponentStatus>>>,
    /// Notified when somebody looks at the page, so that stores are checked more often.
    pub(crate) looked_at: Notify,
}

impl StoreNodeStatuses {
    /// Starts a task that checks the store at `addresses` for as long as the process runs.
    pub fn watch(
        self: Arc<Self>,
        cluster: Option<String>,
        addresses: Vec<String>,
        client: StatusClient,
    ) {
        tokio::spawn(async move {
            let mut findings = MemberFindings::default();
            loop {
                sleep(WATCHED_INTERVAL).await;
                let rest_of_interval = MemberFindings::CHECK_INTERVAL - WATCHED_INTERVAL;
                timeout(rest_of_interval, self.looked_at.notified())
                    .await
                    .ok();

                // Without an answer the findings stay. The replica reports an unreachable store.
                let status = client.best_status().await;
                self.note(cluster.as_deref(), &addresses, status.as_ref());
                if let Some(status) = &status {
                    findings.update(status, client.diagnose_addresses(status).await);
                }
            }
        });
    }

    /// The addresses of all stores' members.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let nodes = self.list().into_iter().flatten();
        nodes.map(|node| node.address).collect()
    }

    pub(crate) fn list(&self) -> Vec<Vec<ComponentStatus>> {
        self.by_store.lock().values().cloned().collect()
    }

    /// Notes the nodes of the Raft store at `addresses`. Without a status, none of them has answered.
    fn note(&self, cluster: Option<&str>, addresses: &[String], status: Option<&ClusterStatus>) {
        let mut nodes: Vec<_> = match status {
            Some(status) => status
                .nodes
                .iter()
                .map(|member| ComponentStatus::new(&member.address, &member_state(status, member)))
                .collect(),
            None => addresses
                .iter()
                .map(|address| ComponentStatus::new(address, "silent"))
                .collect(),
        };
        for node in &mut nodes {
            node.cluster = cluster.map(str::to_owned);
        }
        self.by_store.lock().insert(addresses.to_vec(), nodes);
    }
}
