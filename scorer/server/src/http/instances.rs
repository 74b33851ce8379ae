//! The instance ids by which Dynamo's and Mooncake's clients know endpoints.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use proto_api::Candidate;
use proto_model::Endpoint;

use crate::scoring::SharedAddresses;

/// Instance ids of endpoints. An endpoint without an entry has its address as id, so that a router
/// can send requests to it. If several clusters have that address, the id is `cluster/address`.
#[derive(Debug, Default)]
pub struct InstanceNames {
    ids: HashMap<Endpoint, String>,
    /// Ids that clients have registered, by host. Configured ids take precedence.
    registered: Mutex<HashMap<String, String>>,
}

/// The most hosts that clients can register.
const REGISTERED_MAX: usize = 16_384;

impl InstanceNames {
    /// Dynamo's ids are numbers, Mooncake's any text.
    pub fn new(ids: BTreeMap<Endpoint, String>) -> Self {
        Self {
            ids: ids.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Gives this id to all endpoints on the host of `address`. Fails with the host's id if it has
    /// a different one.
    pub(super) fn register(&self, id: &str, address: &str) -> Result<(), String> {
        let address = address.split_once("://").map_or(address, |(_, rest)| rest);
        let mut registered = self.registered.lock();
        match registered.get(Candidate::host_of(address)) {
            Some(known) if known != id => return Err(known.clone()),
            None if registered.len() < REGISTERED_MAX => {
                registered.insert(Candidate::host_of(address).to_owned(), id.to_owned());
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns whether the id was registered.
    pub(super) fn unregister(&self, id: &str) -> bool {
        let mut registered = self.registered.lock();
        let before = registered.len();
        registered.retain(|_, known| known != id);
        registered.len() < before
    }

    fn assigned(&self, endpoint: &Endpoint) -> Option<Cow<'_, str>> {
        let configured = self.ids.get(endpoint).map(|id| Cow::Borrowed(id.as_str()));
        configured.or_else(|| {
            let registered = self.registered.lock();
            registered
                .get(Candidate::host_of(endpoint.address()))
                .cloned()
                .map(Cow::Owned)
        })
    }

    pub(super) fn id<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        shared: &SharedAddresses,
    ) -> Cow<'a, str> {
        self.assigned(endpoint)
            .unwrap_or_else(|| shared.name(endpoint))
    }

    /// Whether `id` in a request refers to this endpoint.
    pub(super) fn refers_to(&self, id: &str, endpoint: &Endpoint) -> bool {
        match self.assigned(endpoint) {
            Some(assigned) => assigned == id,
            None => match id.split_once('/') {
                Some((cluster, address)) => {
                    cluster == endpoint.cluster() && address == endpoint.address()
                }
                None => id == endpoint.address(),
            },
        }
    }
}
