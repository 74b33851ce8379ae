//! Other clusters as operators name them, and the paths and the header that clusters use among them.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use common_engine::{EngineApiKey, EngineClient, EngineLocation};
use common_server::config::ValidationErrors;
use http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use crate::{EndpointError, PoolEndpoint, SystemResolver, UnresolvedEndpoint};

/// Marks a request that comes from another cluster, and so stays where it arrives. Its value is the
/// number of engines that the request has reached before.
pub const HOP_HEADER: &str = "x-kvatlas-hop";

/// Where a gateway tells its peers its cluster's load.
pub const LOAD_PATH: &str = "/kvatlas/load";

/// Where a gateway gives its peers a sample of its cluster's block keys.
pub const KEYS_PATH: &str = "/kvatlas/keys";

/// Every request is compared with every peer.
const PEERS_MAX: usize = 64;

const NAME_BYTES_MAX: usize = 63;

/// An entry of `epp.peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerSettings {
    /// The name of a [peer cluster](../guides/deploy/multi-cluster.md) to which requests may be
    /// routed. An entry whose name equals `cluster` is skipped, so all clusters can share one list.
    /// Required.
    pub name: String,
    /// The URL of the peer cluster's gateway, such as `https://eu.example.com`. Required.
    pub url: String,
    /// The peer cluster's region. If unset, the region that its gateway reports is used.
    #[serde(default)]
    pub region: Option<String>,
    /// A file with the API key that the peer cluster's gateway requires. Reloaded on change.
    #[serde(default)]
    pub key_file: Option<PathBuf>,
}

impl PeerSettings {
    /// Checks `epp.peers` and `epp.region`.
    pub fn validate(peers: &[Self], region: Option<&str>, errors: &mut ValidationErrors) {
        if let Some(region) = region {
            check_name("region".to_owned(), region, errors);
        }
        if peers.len() > PEERS_MAX {
            errors.push("peers", peers.len(), "at most 64 peers");
        }

        let mut names = BTreeSet::new();
        let mut urls = BTreeSet::new();
        for (index, peer) in peers.iter().enumerate() {
            let key = |field| format!("peers.{index}.{field}");
            check_name(key("name"), &peer.name, errors);
            if let Some(region) = &peer.region {
                check_name(key("region"), region, errors);
            }

            let url = match peer.endpoint() {
                Ok(endpoint) => endpoint.url().to_string(),
                Err(error) => {
                    errors.push(key("url"), error, "the URL of a gateway");
                    continue;
                }
            };
            let is_unique = names.insert(&peer.name) && urls.insert(url.clone());
            if !is_unique {
                let seen = format!("{}={url}", peer.name);
                errors.push(key("name"), seen, "a name and a URL that no other peer has");
            }
        }
    }

    pub fn endpoint(&self) -> Result<UnresolvedEndpoint, EndpointError> {
        let endpoint: UnresolvedEndpoint = self.url.parse()?;
        Ok(endpoint.of_peer(Arc::new(self.clone())))
    }

    /// A client for each address that the peer's URL leads to now.
    pub async fn clients(&self) -> io::Result<Vec<EngineClient>> {
        let endpoint = self.endpoint().map_err(io::Error::other)?;
        let found = endpoint.look_up(&SystemResolver).await?;

        let key = self.key();
        let client = |gateway: &Arc<PoolEndpoint>| peer_client(gateway.location(), key.clone());
        Ok(found.iter().map(client).collect())
    }

    pub fn key(&self) -> EngineApiKey {
        EngineApiKey::from_file("epp.peers[].key_file", self.key_file.clone())
    }
}

fn check_name(key: String, name: &str, errors: &mut ValidationErrors) {
    if !is_region(name) {
        errors.push(key, format!("{name:?}"), "a name such as `eu-west-1`");
    }
}

/// The peer answers this client's queries for its own cluster only.
pub fn peer_client(location: EngineLocation, key: EngineApiKey) -> EngineClient {
    let hop = HeaderName::from_static(HOP_HEADER);
    EngineClient::new(location, key).with_header(hop, HeaderValue::from_static("0"))
}

/// Whether a text can name a region or a peer.
#[must_use]
pub fn is_region(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_validation_names_each_invalid_field() {
        let peer = |name: &str, url: &str, region: Option<&str>| PeerSettings {
            name: name.to_owned(),
            url: url.to_owned(),
            region: region.map(str::to_owned),
            key_file: None,
        };
        let peers = [
            peer("eu", "https://eu.example/v1", Some("eu")),
            peer("eu", "https://other.example", None),
            peer("again", "https://eu.example/", None),
            peer("a b", "ftp://a", Some("eu,us")),
        ];

        let mut errors = ValidationErrors::new();
        PeerSettings::validate(&peers, Some(""), &mut errors);

        let paths: Vec<_> = errors
            .list()
            .iter()
            .map(|error| error.path.as_str())
            .collect();
        let expected = "region peers.1.name peers.2.name peers.3.name peers.3.region peers.3.url";
        assert_eq!(paths.join(" "), expected);
    }
}
