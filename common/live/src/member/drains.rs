//! The client side of draining engines. A process reports its progress to the scorers, receives the
//! current drains from them, and begins or ends a drain through any one scorer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto_api::v1;
use proto_api::v1::drains_client::DrainsClient;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Code;

use super::{LiveViewMember, ScorerLinkState};
use crate::{LiveViewHub, MESSAGE_BYTES_MAX, ScorerChannel};

/// For all scorers together. It is longer than a scorer waits for its store, and shorter than a command
/// waits for its process.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);

/// The latest update of each scorer that is joined, by the scorer's name.
pub type DrainUpdatesByScorer = BTreeMap<String, Arc<v1::DrainNews>>;

#[derive(Debug)]
pub(super) struct DrainWatchSenders {
    pub(super) report: watch::Sender<Option<v1::DrainReport>>,
    updates: watch::Sender<DrainUpdatesByScorer>,
    own_hub: Option<Arc<LiveViewHub>>,
}

impl DrainWatchSenders {
    pub(super) fn new(own_hub: Option<Arc<LiveViewHub>>) -> Self {
        Self {
            report: watch::Sender::default(),
            updates: watch::Sender::default(),
            own_hub,
        }
    }

    pub(super) fn hear(&self, scorer: &str, update: v1::DrainNews) {
        self.updates.send_modify(|by_scorer| {
            by_scorer.insert(scorer.to_owned(), Arc::new(update));
        });
    }

    pub(super) fn forget(&self, scorer: &str) {
        self.updates
            .send_if_modified(|by_scorer| by_scorer.remove(scorer).is_some());
    }
}

impl LiveViewMember {
    /// Sends the report to every scorer, unless it is equal to the last one.
    pub fn set_drain_report(&self, report: v1::DrainReport) {
        self.shared.drains.report.send_if_modified(|known| {
            let is_new = known.as_ref() != Some(&report);
            *known = Some(report);
            is_new
        });
    }

    #[must_use]
    pub fn drain_updates(&self) -> watch::Receiver<DrainUpdatesByScorer> {
        self.shared.drains.updates.subscribe()
    }

    #[must_use]
    pub fn has_own_scorer(&self) -> bool {
        self.shared.drains.own_hub.is_some()
    }

    /// Asks one scorer after another, and returns the store's drains after the change.
    ///
    /// # Errors
    /// Why the first scorer has failed, for an operator. The change may have been made all the same.
    pub async fn change_drains(
        &self,
        request: v1::ChangeDrainsRequest,
    ) -> Result<v1::DrainSet, String> {
        let changed = timeout(CHANGE_TIMEOUT, self.change_at_any_scorer(request)).await;
        changed.unwrap_or_else(|_| {
            Err(format!(
                "the store or the scorers have not answered within {CHANGE_TIMEOUT:?}"
            ))
        })
    }

    async fn change_at_any_scorer(
        &self,
        request: v1::ChangeDrainsRequest,
    ) -> Result<v1::DrainSet, String> {
        let mut first_failure = None;

        let own_hub = self.shared.drains.own_hub.as_ref();
        if let Some(store) = own_hub.and_then(|hub| hub.drains.store.get()) {
            match store.change(request.clone()).await {
                Ok(set) => return Ok(set),
                Err(failure) => first_failure = Some(failure.message),
            }
        }

        let links = self.links();
        for scorer in self.answering_scorers(&links) {
            match change_at(&scorer, request.clone()).await {
                Ok(set) => return Ok(set),
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }
        Err(first_failure.unwrap_or_else(|| why_no_scorer(&links)))
    }

    /// Those that are joined, and then those that are being joined.
    fn answering_scorers(&self, links: &[(String, ScorerLinkState)]) -> Vec<Arc<ScorerChannel>> {
        let channels = self.addresses().map(|addresses| addresses.channels());

        let mut scorers = Vec::new();
        for state in [ScorerLinkState::Joined, ScorerLinkState::Joining] {
            for scorer in channels.iter().flatten() {
                if links.contains(&(scorer.address.to_string(), state.clone())) {
                    scorers.push(Arc::clone(scorer));
                }
            }
        }
        scorers
    }
}

async fn change_at(
    scorer: &ScorerChannel,
    request: v1::ChangeDrainsRequest,
) -> Result<v1::DrainSet, String> {
    let mut client =
        DrainsClient::new(scorer.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let status = match client.change(scorer.request(request)).await {
        Ok(response) => return Ok(response.into_inner()),
        Err(status) => status,
    };

    let address = scorer.address;
    let message = status.message();
    Err(match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => {
            format!("the scorer at {address} rejects this process: {message}")
        }
        _ => format!("the scorer at {address} says: {message}"),
    })
}

fn why_no_scorer(links: &[(String, ScorerLinkState)]) -> String {
    let failed = links.iter().find_map(|(scorer, state)| match state {
        ScorerLinkState::Failed(reason) => {
            Some(format!("no scorer is reached ({scorer}: {reason})"))
        }
        _ => None,
    });
    failed.unwrap_or_else(|| "this process knows no scorer".to_owned())
}
