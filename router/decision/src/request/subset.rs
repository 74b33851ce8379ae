//! The endpoints to which a front end confines a request.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use pool_monitor::Engine;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subset {
    Whole,
    /// Only these; empty means none.
    Only(Vec<SubsetEntry>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubsetEntry {
    pub ip: IpAddr,
    /// `None`: every port of the address.
    pub port: Option<u16>,
}

impl SubsetEntry {
    /// Parses `ip`, `[ip]`, `ip:port` or `[ip]:port`. An IPv4-mapped address becomes IPv4.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Some(Self::exactly(address));
        }

        let unbracketed = text.strip_prefix('[').and_then(|ip| ip.strip_suffix(']'));
        let ip: IpAddr = unbracketed.unwrap_or(text).parse().ok()?;
        Some(Self {
            ip: ip.to_canonical(),
            port: None,
        })
    }

    pub(crate) fn exactly(address: SocketAddr) -> Self {
        Self {
            ip: address.ip().to_canonical(),
            port: Some(address.port()),
        }
    }

    /// The two entries that cover an address: without its port, and with it.
    pub(crate) fn covering(address: SocketAddr) -> [Self; 2] {
        let exact = Self::exactly(address);
        let any_port = Self {
            port: None,
            ..exact
        };
        [any_port, exact]
    }
}

/// A subset in a form that can be searched. The default has every address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct AddressSet {
    /// Sorted, and with canonical IP addresses.
    entries: Option<Vec<SubsetEntry>>,
}

impl AddressSet {
    pub(crate) fn of(subset: &Subset) -> Self {
        let Subset::Only(entries) = subset else {
            return Self::default();
        };

        let mut entries = entries.clone();
        for entry in &mut entries {
            entry.ip = entry.ip.to_canonical();
        }
        entries.sort_unstable();

        Self {
            entries: Some(entries),
        }
    }

    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        let Some(entries) = &self.entries else {
            return true;
        };

        let covering = SubsetEntry::covering(address);
        covering
            .iter()
            .any(|entry| entries.binary_search(entry).is_ok())
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.entries.as_deref().map_or(0, size_of_val)
    }
}

/// The engines that the subset allows, in the same order.
pub fn allowed<'a>(engines: &'a [Arc<Engine>], subset: &Subset) -> Vec<&'a Arc<Engine>> {
    let addresses = AddressSet::of(subset);
    engines
        .iter()
        .filter(|engine| addresses.contains(engine.id.address))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(entries: &[(&str, Option<u16>)]) -> Subset {
        let entries = entries.iter().map(|(ip, port)| SubsetEntry {
            ip: ip.parse().unwrap(),
            port: *port,
        });
        Subset::Only(entries.collect())
    }

    #[test]
    fn subset_allows_only_matching_addresses_and_ports() {
        let engines = ["10.0.0.1:80", "10.0.0.1:81", "10.0.0.2:80", "[fd00::1]:80"];
        let engines = engines.map(|at| Engine::at(at.parse().unwrap()));
        let picked = |subset: &Subset| -> Vec<String> {
            allowed(&engines, subset)
                .iter()
                .map(|e| e.to_string())
                .collect()
        };

        assert_eq!(picked(&Subset::Whole).len(), 4);
        assert_eq!(picked(&only(&[])), Vec::<String>::new());
        assert_eq!(picked(&only(&[("10.0.0.9", None)])), Vec::<String>::new());

        let whole_address = only(&[("10.0.0.1", None)]);
        assert_eq!(picked(&whole_address), ["10.0.0.1:80", "10.0.0.1:81"]);

        let one_port = only(&[("10.0.0.1", Some(81)), ("10.0.0.2", Some(81))]);
        assert_eq!(picked(&one_port), ["10.0.0.1:81"]);

        assert_eq!(picked(&only(&[("fd00::1", Some(80))])), ["[fd00::1]:80"]);
        assert_eq!(picked(&only(&[("::ffff:10.0.0.2", None)])), ["10.0.0.2:80"]);
    }
}
