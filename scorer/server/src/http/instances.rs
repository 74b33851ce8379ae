//! The instance ids by which Dynamo's and Mooncake's clients know endpoints.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use proto_api::{Candidate, Failure, FailureKind, limits};
use proto_model::Endpoint;

use crate::scoring::SharedAddresses;
use crate::settings::ScorerSettings;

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

    /// The valid entries of `instances`.
    pub fn configured(settings: &ScorerSettings) -> Self {
        let ids = settings
            .instances
            .iter()
            .filter_map(|(endpoint, id)| Some((endpoint.parse().ok()?, id.clone())));
        Self::new(ids.collect())
    }

    /// Gives this id to all endpoints on the host of `url`. Fails if the host has a different id,
    /// or if the limit on hosts is reached.
    pub(super) fn register(&self, id: &str, url: &str) -> Result<(), Failure> {
        let host = Candidate::host_of(url.split_once("://").map_or(url, |(_, rest)| rest));
        if host.len() > limits::HOST_BYTES {
            let bytes = host.len();
            let most = limits::HOST_BYTES;
            let text = format!("the endpoint's host has {bytes} bytes; at most {most} are allowed");
            return Err(Failure::new(FailureKind::InvalidArgument, text));
        }

        let mut registered = self.registered.lock();
        match registered.get(host) {
            Some(known) if known == id => Ok(()),
            Some(other) => {
                let text = format!(
                    "the host {host} is instance {other} already; several on one host are named \
                     by scorer.instances"
                );
                Err(Failure::new(FailureKind::FailedPrecondition, text))
            }
            None if registered.len() >= REGISTERED_MAX => {
                let text = format!(
                    "{REGISTERED_MAX} hosts are registered, which is the limit; remove unused \
                     instances with /unregister"
                );
                Err(Failure::new(FailureKind::Busy, text))
            }
            None => {
                registered.insert(host.to_owned(), id.to_owned());
                Ok(())
            }
        }
    }

    /// Makes room in a full table by forgetting the hosts that are not alive. Clients do not always
    /// unregister a worker that has gone.
    pub(super) fn make_room(&self, is_alive: impl Fn(&str) -> bool) {
        let mut registered = self.registered.lock();
        if registered.len() >= REGISTERED_MAX {
            registered.retain(|host, _| is_alive(host));
        }
    }

    /// Returns whether the id was registered.
    pub(super) fn unregister(&self, id: &str) -> bool {
        let mut registered = self.registered.lock();
        let before = registered.len();
        registered.retain(|_, known| known != id);
        registered.len() < before
    }

    fn assigned(&self, endpoint: &Endpoint) -> Option<Cow<'_, str>> {
        if let Some(configured) = self.ids.get(endpoint) {
            return Some(Cow::Borrowed(configured));
        }
        let host = Candidate::host_of(endpoint.address());
        self.registered.lock().get(host).cloned().map(Cow::Owned)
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
        if let Some(assigned) = self.assigned(endpoint) {
            return assigned == id;
        }
        match id.split_once('/') {
            Some((cluster, address)) => {
                cluster == endpoint.cluster() && address == endpoint.address()
            }
            None => id == endpoint.address(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_registration_beyond_the_limits_is_refused() {
        let names = InstanceNames::default();
        let register = |id: usize| {
            let url = format!("tcp://10.0.{}.{}:5557", id / 256, id % 256);
            let registered = names.register(&id.to_string(), &url);
            registered.map_err(|failure| failure.kind)
        };
        let long = names.register("1", &"x".repeat(limits::HOST_BYTES + 1));
        assert_eq!(
            long.map_err(|it| it.kind),
            Err(FailureKind::InvalidArgument)
        );
        for id in 0..REGISTERED_MAX {
            assert_eq!(register(id), Ok(()));
        }
        assert_eq!(register(REGISTERED_MAX), Err(FailureKind::Busy));
        assert_eq!(register(0), Ok(()), "a known host needs no room");
        assert!(names.unregister("0"));
        assert_eq!(register(REGISTERED_MAX), Ok(()));

        names.make_room(|host| host == "10.0.0.1");
        assert_eq!(register(REGISTERED_MAX + 1), Ok(()));
        assert!(names.unregister("1") && !names.unregister("2"));
    }
}
