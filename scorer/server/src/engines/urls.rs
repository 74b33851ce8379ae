//! The URLs by which another router knows the engines.

use hashbrown::HashMap;
use proto_api::host_and_port;

use super::described::{DescribedEngines, PoolMembership};

/// The URLs that pools list, by `ip:port`.
#[derive(Debug, Default)]
pub(crate) struct EngineUrls(HashMap<String, String>);

impl EngineUrls {
    pub(super) fn new(engines: &DescribedEngines) -> Self {
        let mut addresses_by_url = HashMap::<_, Vec<_>>::new();
        for engine in engines.with(PoolMembership::Trusted) {
            let addresses = addresses_by_url.entry(&engine.location.url).or_default();
            addresses.push(engine.location.address);
        }

        // A host name with several addresses identifies no engine.
        let mut urls = HashMap::new();
        for (url, addresses) in addresses_by_url {
            if let [address] = addresses[..] {
                urls.insert(address.to_string(), url.to_string());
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

        let listed = self.0.get(&address).cloned();
        listed.unwrap_or_else(|| format!("http://{address}"))
    }
}
