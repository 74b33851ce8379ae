//! The URLs by which another router knows the engines.

use std::collections::BTreeMap;

use hashbrown::{HashMap, HashSet};
use proto_api::host_and_port;

use super::described::{DescribedEngines, PoolMembership};

/// The URLs that pools list, by `ip:port`. `None` for an engine that shares its URL with others.
#[derive(Debug, Default)]
pub(crate) struct EngineUrls(HashMap<String, Option<String>>);

impl EngineUrls {
    /// Untrusted pools count too, because nothing is sent to these URLs. They cannot take a URL or an
    /// address from a trusted pool, and a former engine leaves its URL to its successor.
    pub(super) fn new(engines: &DescribedEngines) -> Self {
        use PoolMembership::{Former, Trusted, Untrusted};

        let mut urls = HashMap::new();
        let mut taken = HashSet::new();
        for membership in [Trusted, Untrusted, Former] {
            let mut sharing = Vec::new();
            for (url, addresses) in addresses_by_url(engines, membership) {
                let is_free = taken.insert(url.clone());

                // A host name with several addresses identifies no engine.
                if is_free && let [address] = &addresses[..] {
                    urls.entry(address.clone()).or_insert(Some(url));
                } else {
                    sharing.extend(addresses);
                }
            }
            for address in sharing {
                urls.entry(address).or_insert(None);
            }
        }
        Self(urls)
    }

    /// The URL of the engine that has this `address` in the index.
    pub(crate) fn get(&self, address: &str, default_port: u16) -> String {
        let address = match host_and_port(address) {
            (_, Some(_)) => address.to_owned(),
            (ipv6, None) if ipv6.contains(':') => format!("[{ipv6}]:{default_port}"),
            (host, None) => format!("{host}:{default_port}"),
        };

        let listed = self.0.get(&address).cloned().flatten();
        listed.unwrap_or_else(|| format!("http://{address}"))
    }
}

/// Host names come first, because one pool may list an engine by name and another by address.
fn addresses_by_url(
    engines: &DescribedEngines,
    membership: PoolMembership,
) -> Vec<(String, Vec<String>)> {
    let mut by_url = BTreeMap::<_, Vec<_>>::new();
    for engine in engines.with(membership) {
        let addresses = by_url.entry(engine.location.url.to_string()).or_default();
        let address = engine.location.address.to_string();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }

    let mut by_url = Vec::from_iter(by_url);
    by_url.sort_by_key(|(url, addresses)| url.contains(&addresses[0]));
    by_url
}
