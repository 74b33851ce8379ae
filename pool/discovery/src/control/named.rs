//! An endpoint that an operator has named, and the addresses that its host leads to.

use std::io;
use std::sync::Arc;

use tokio::time::Instant;

use super::ListedBy;
use crate::endpoint::{PoolEndpoint, UnresolvedEndpoint};
use crate::source::SourceError;

pub(super) struct OperatorAddedEndpoint {
    pub(super) endpoint: UnresolvedEndpoint,
    /// The resolver's last answer.
    pub(super) found: Vec<Arc<PoolEndpoint>>,
    pub(super) failure: Option<SourceError>,
    /// The resolver fails, so `found` may be out of date.
    pub(super) is_stale: bool,
    /// The host has had an address. Otherwise its name may be mistyped.
    pub(super) was_found: bool,
    /// When a caller's candidate leaves the pool.
    pub(super) lease: Option<Instant>,
}

impl OperatorAddedEndpoint {
    pub(super) fn new(endpoint: UnresolvedEndpoint, found: Vec<Arc<PoolEndpoint>>) -> Self {
        endpoint.warn_of_worker_in_name();
        Self {
            endpoint,
            was_found: !found.is_empty(),
            found,
            failure: None,
            is_stale: false,
            lease: None,
        }
    }

    pub(super) fn listed(&self) -> impl Iterator<Item = (&Arc<PoolEndpoint>, ListedBy)> {
        let listed_by = if self.lease.is_some() {
            ListedBy::Caller
        } else {
            ListedBy::Operator
        };
        self.found.iter().map(move |endpoint| (endpoint, listed_by))
    }

    pub(super) fn record_lookup(&mut self, found: io::Result<Vec<Arc<PoolEndpoint>>>) {
        match found {
            Ok(found) => {
                self.found = found;
                self.was_found = true;
                self.failure = None;
                self.is_stale = false;
            }
            Err(error) => self.record_failure(&error),
        }
    }

    fn record_failure(&mut self, error: &io::Error) {
        // A name without addresses loses its endpoints, because others may get those addresses.
        self.is_stale = error.kind() != io::ErrorKind::NotFound;
        if !self.is_stale {
            self.found.clear();
        }

        let error = error.to_string();
        if self
            .failure
            .as_ref()
            .is_none_or(|failure| failure.reason != error)
        {
            let url = self.endpoint.url();
            let kept = self.found.len();
            tracing::warn!(%url, error, kept, "the host cannot be looked up");
            self.failure = Some(SourceError::new(url.to_string(), error));
        }
    }
}
