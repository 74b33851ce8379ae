//! The URLs by which another router knows the engines.

use common_engine::names_in_events;
use hashbrown::HashMap;
use proto_api::host_and_port;

use super::described::{DescribedEngines, PoolMembership};

/// The URLs that pools list, by the engines' [`names_in_events`].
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
                urls.extend(names_in_events(address).map(|name| (name, url.to_string())));
            }
        }
        Self(urls)
    }

    /// The URL of the engine that has this `address` in the index.
    pub(crate) fn get(&self, address: &str, default_port: u16) -> String {
        if let Some(url) = self.0.get(address) {
            return url.clone();
        }

        match host_and_port(address) {
            (_, Some(_)) => format!("http://{address}"),
            (ipv6, None) if ipv6.contains(':') => format!("http://[{ipv6}]:{default_port}"),
            (host, None) => format!("http://{host}:{default_port}"),
        }
    }
}
