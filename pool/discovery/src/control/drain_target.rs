//! Identifies a drained engine, so that every picker finds the same one whether the operator gave its
//! name, URL or address.

use std::net::{IpAddr, SocketAddr};

use common_engine::BaseUrl;
use proto_model::DrainedEndpoint;

use super::{ListedBy, ListedEndpoint};
use crate::endpoint::{PoolEndpoint, UnresolvedEndpoint, are_other_engines, is_id_of};

/// An endpoint as it was listed when its drain began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainTarget {
    name: String,
    pub(super) url: BaseUrl,
    /// `None` for every address of the URL's host.
    pub(super) address: Option<SocketAddr>,
    pod_uid: String,
    pub(super) listed_by: ListedBy,
}

impl DrainTarget {
    /// Exactly this endpoint.
    #[must_use]
    pub fn of(listed: &ListedEndpoint) -> Self {
        let endpoint = &listed.endpoint;
        Self {
            name: endpoint.name.clone(),
            url: endpoint.url.clone(),
            address: Some(endpoint.address),
            pod_uid: endpoint.pod_uid.clone(),
            listed_by: listed.listed_by,
        }
    }

    /// What an operator means who has selected this endpoint by `id`. The name or URL of a peer or of a
    /// host means all its addresses, because a load balancer may change them.
    #[must_use]
    pub fn as_meant_by(mut self, id: &str, is_peer: bool) -> Self {
        let is_named = self.name == id || self.url.matches_text(id);
        if is_named && (is_peer || self.is_of_host_name()) {
            self.address = None;
        }
        self
    }

    /// Whether `id` selects this endpoint as a pod or as one address of a host name. Its source lists such
    /// an endpoint again when it is ready.
    #[must_use]
    pub fn is_discovered_as(&self, id: &str) -> bool {
        let is_address_of_host = self.is_of_host_name() && id.parse::<SocketAddr>().is_ok();
        self.matches_id(id) && (self.listed_by == ListedBy::Pool || is_address_of_host)
    }

    fn is_of_host_name(&self) -> bool {
        self.listed_by == ListedBy::Operator && self.url.host().parse::<IpAddr>().is_err()
    }

    /// `None` if the record's URL, address or source cannot be read.
    #[must_use]
    pub fn from_record(record: &DrainedEndpoint) -> Option<Self> {
        let address = match record.address.as_str() {
            "" => None,
            address => Some(address.parse().ok()?),
        };
        let mut sources = ListedBy::ALL.into_iter();

        Some(Self {
            name: record.name.clone(),
            url: record.url.parse::<UnresolvedEndpoint>().ok()?.url().clone(),
            address,
            pod_uid: record.pod_uid.clone(),
            listed_by: sources.find(|source| source.as_str() == record.listed_by)?,
        })
    }

    #[must_use]
    pub fn to_record(&self) -> DrainedEndpoint {
        let address = self.address.as_ref().map(SocketAddr::to_string);
        DrainedEndpoint {
            name: self.name.clone(),
            url: self.url.to_string(),
            address: address.unwrap_or_default(),
            pod_uid: self.pod_uid.clone(),
            listed_by: self.listed_by.as_str().to_owned(),
        }
    }

    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Whether `id` is the endpoint's name, address or URL.
    #[must_use]
    pub fn matches_id(&self, id: &str) -> bool {
        is_id_of(id, &self.name, self.address, &self.url)
    }

    /// Whether this drain is in force for `other`, which has one address.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let is_reached = other
            .address
            .is_some_and(|address| self.is_reached_at(address, &other.url));
        is_reached && (self.address.is_none() || self.is_same_engine(other))
    }

    /// Whether requests for `endpoint` arrive at this engine, or at its successor.
    pub(super) fn is_reached_by(&self, endpoint: &PoolEndpoint) -> bool {
        self.is_reached_at(endpoint.address, &endpoint.url)
    }

    fn is_reached_at(&self, address: SocketAddr, url: &BaseUrl) -> bool {
        match self.address {
            Some(own) => own == address && !are_other_engines(&self.url, url),
            None => self.url == *url,
        }
    }

    /// Compares two endpoints at one address. Within one source, another name or UID is another engine.
    /// Different sources have different names for the same engine: a terminating pod that Kubernetes has
    /// stopped listing may still be listed as an announced engine, under its address.
    fn is_same_engine(&self, other: &Self) -> bool {
        if self.listed_by != other.listed_by {
            return true;
        }

        let uids = [&self.pod_uid, &other.pod_uid];
        let has_same_uid = uids[0] == uids[1] || uids.iter().any(|uid| uid.is_empty());
        let has_same_name = self.name == other.name || self.is_unnamed() || other.is_unnamed();
        has_same_uid && has_same_name
    }

    /// An operator's endpoint without `=NAME` is named after its URL, which pickers may spell differently.
    fn is_unnamed(&self) -> bool {
        self.listed_by == ListedBy::Operator && self.url.matches_text(&self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An endpoint at 127.0.0.1:80, from `SOURCE URL NAME` and perhaps ` UID`.
    fn target(text: &str) -> DrainTarget {
        let mut words = text.split(' ').map(str::to_owned);
        let mut next = || words.next().unwrap_or_default();
        let record = DrainedEndpoint {
            listed_by: next(),
            url: next(),
            name: next(),
            pod_uid: next(),
            address: "127.0.0.1:80".to_owned(),
        };

        let target = DrainTarget::from_record(&record).expect(text);
        assert_eq!(target.to_record(), record);
        target
    }

    #[test]
    fn a_pod_with_the_same_name_and_address_is_told_apart_by_its_uid() {
        let drained = target("pool http://127.0.0.1:80 default/pod one");
        for (other, expected) in [
            ("pool http://127.0.0.1:80 default/pod one", true),
            ("pool http://127.0.0.1:80 default/pod two", false),
            ("pool http://127.0.0.1:80 default/new", false),
            ("engine http://127.0.0.1:80 127.0.0.1:80", true),
        ] {
            assert_eq!(drained.covers(&target(other)), expected, "{other}");
        }
    }

    #[test]
    fn drain_target_matches_other_spellings_of_an_operators_endpoint() {
        let drained = target("operator http://127.0.0.1:80 first");
        for (other, expected) in [
            ("operator http://127.0.0.1:80 127.0.0.1:80", true),
            ("operator http://localhost:80 localhost:80", true),
            ("operator http://127.0.0.1:80 second", false),
            ("operator http://127.0.0.1:80/b 127.0.0.1:80/b", false),
        ] {
            assert_eq!(drained.covers(&target(other)), expected, "{other}");
        }
    }

    #[test]
    fn drain_by_host_name_covers_all_addresses_and_drain_by_ip_only_one() {
        let listed = target("operator http://engines:80 engines:80");
        let elsewhere = DrainTarget {
            address: "10.0.0.2:80".parse().ok(),
            ..listed.clone()
        };

        for (id, expected) in [("engines:80", true), ("127.0.0.1:80", false)] {
            let drained = listed.clone().as_meant_by(id, false);
            assert_eq!(drained.covers(&elsewhere), expected, "{id}");
            assert!(drained.covers(&listed) && drained.matches_id(id), "{id}");
        }
    }
}
