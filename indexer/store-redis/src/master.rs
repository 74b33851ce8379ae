//! Knows which server is the master: the one given, the Sentinels' master, or the slot's owner.
//!
//! An *informant* is a Sentinel or a node of the cluster. One task asks all informants twice a second,
//! each on its own connection, so a silent one delays nothing. It does not wait for an error,
//! because after a planned failover the old master goes on taking writes for some seconds.
//!
//! The informants are those of the settings, and up to eight more that these name. The answer with
//! the newest epoch counts. Without the right to `sentinel|master` or `cluster|info` the most frequent
//! answer counts, and without `sentinel|sentinels` only the configured Sentinels are asked.

mod ask;
mod informants;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::ask::Informant;
use self::informants::Informants;
use crate::connection::COMMAND_TIMEOUT;
use crate::error::LinkError;
use crate::settings::{RedisSettings, Topology};

/// The pause between two queries to one informant.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Follows the master. Clones share one task, which ends with the last of them.
#[derive(Debug, Clone)]
pub(crate) struct Master {
    view: watch::Receiver<MasterView>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum MasterView {
    /// No informant has answered yet.
    Searching,
    /// Every informant has failed so far, for these reasons.
    NotFound(String),
    Found {
        address: String,
        /// No majority of the Sentinels names this address at present.
        unconfirmed: bool,
    },
}

impl Master {
    pub(crate) fn follow(settings: &Arc<RedisSettings>) -> Self {
        let (sender, view) = watch::channel(MasterView::Searching);
        match &settings.topology {
            Topology::Standalone { address } => {
                sender.send_replace(MasterView::Found {
                    address: address.clone(),
                    unconfirmed: false,
                });
            }
            Topology::Sentinel { addresses, .. } | Topology::Cluster { addresses } => {
                let informants = Informants::new(addresses, Instant::now());
                tokio::spawn(keep_asking(Arc::clone(settings), informants, sender));
            }
        }
        Self { view }
    }

    /// The master's `host:port`. Waits only before the first answer.
    pub(crate) async fn address(&self) -> Result<String, LinkError> {
        let mut view = self.view.clone();
        let searched = view.wait_for(|view| *view != MasterView::Searching);
        match searched.await.as_deref() {
            Ok(MasterView::Found { address, .. }) => Ok(address.clone()),
            Ok(MasterView::NotFound(reasons)) => Err(LinkError::Redis(reasons.clone())),
            _ => Err(LinkError::Redis("no master is known".to_owned())),
        }
    }

    /// Returns when another server than `old` is the master.
    pub(crate) async fn moved_from(&self, old: &str) -> LinkError {
        let mut view = self.view.clone();
        loop {
            if let MasterView::Found { address, .. } = &*view.borrow_and_update()
                && address != old
            {
                return LinkError::Redis(format!("the master moved from {old} to {address}"));
            }
            if view.changed().await.is_err() {
                // A single server has no task.
                return std::future::pending().await;
            }
        }
    }

    /// Whether Sentinels that this process does not reach may have chosen another master.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        let view = self.view.borrow();
        matches!(*view, MasterView::Found { unconfirmed, .. } if unconfirmed)
    }
}

async fn keep_asking(
    settings: Arc<RedisSettings>,
    mut informants: Informants,
    view: watch::Sender<MasterView>,
) {
    let ask = async |mut informant: Informant, pause| {
        sleep(pause).await;
        let report = informant.ask(&settings).await;
        (informant, report)
    };
    let mut queries = FuturesUnordered::new();
    let mut asked = BTreeSet::new();

    while !view.is_closed() {
        for address in informants.addresses() {
            if asked.insert(address.clone()) {
                queries.push(ask(Informant::at(address), Duration::ZERO));
            }
        }

        // The wait has a timeout, because reports also grow old while all informants are silent.
        if let Ok(Some((informant, report))) = timeout(ASK_EVERY, queries.next()).await {
            if informants.record(&informant.address, report, Instant::now()) {
                queries.push(ask(informant, ASK_EVERY));
            } else {
                asked.remove(&informant.address);
            }
        }

        let next = current_view(&mut informants, &settings.topology);
        view.send_if_modified(|view| {
            let has_changed = *view != next;
            *view = next;
            has_changed
        });
    }
}

fn current_view(informants: &mut Informants, topology: &Topology) -> MasterView {
    let now = Instant::now();
    let Some(address) = informants.choose(now) else {
        return match informants.failures(now, COMMAND_TIMEOUT) {
            Some(reasons) => MasterView::NotFound(reasons),
            None => MasterView::Searching,
        };
    };

    // An isolated master of a cluster stops serving by itself. One under Sentinel does not.
    let needs_majority = matches!(topology, Topology::Sentinel { .. });
    MasterView::Found {
        address,
        unconfirmed: needs_majority && !informants.majority_agrees(now),
    }
}
