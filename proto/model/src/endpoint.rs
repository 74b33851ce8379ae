//! Endpoints, their data-parallel ranks, publishers, and the trust in a publisher's blocks.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use compact_str::CompactString;
use serde::{Deserialize, Serialize};

/// Longest accepted cluster or address, in bytes.
const NAME_LIMIT: usize = 253;

/// One routable engine: `cluster/ip[:port]`. Never contains a rank. Usual names need no
/// allocation, because a score may compare and copy thousands.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    cluster: CompactString,
    address: CompactString,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("endpoint {part} is empty; expected cluster/ip[:port]")]
    Empty { part: &'static str },
    #[error("endpoint {part} has {length} bytes; at most {NAME_LIMIT} are allowed")]
    TooLong { part: &'static str, length: usize },
    #[error("endpoint {part} contains {found:?}; letters, digits and . : - _ [ ] % are allowed")]
    Character { part: &'static str, found: char },
}

impl Endpoint {
    /// Checks both parts: non-empty, bounded, and of characters that occur in
    /// host names, IP addresses and ports.
    pub fn new(cluster: &str, address: &str) -> Result<Self, EndpointError> {
        check("cluster", cluster)?;
        check("address", address)?;
        Ok(Self {
            cluster: cluster.into(),
            address: address.into(),
        })
    }

    /// The same endpoint with its IPv6 address in canonical form: `fd00::1` for
    /// `FD00:0:0:0:0:0:0:1`, `10.0.0.1:80` for `[::ffff:10.0.0.1]:80`. Use it for names from
    /// engines and callers. Stored names must stay as they are.
    #[must_use]
    pub fn canonical(mut self) -> Self {
        if let Some(address) = canonical_ipv6(&self.address) {
            self.address = address.into();
        }
        self
    }

    /// The cluster that the engine runs in; `default` if none is named.
    #[must_use]
    #[inline]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// `ip` or `ip:port`, as the publisher's topic or the configuration says.
    #[must_use]
    #[inline]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether this is llm-d's storage backend, whose topics have a medium in place of an address.
    /// It serves no requests.
    #[must_use]
    #[inline]
    pub fn is_storage(&self) -> bool {
        let is_named = |name: &str| self.address().eq_ignore_ascii_case(name);
        is_named("SHARED_STORAGE") || is_named("OBJECT_STORE")
    }
}

/// `None` if the address is not IPv6.
fn canonical_ipv6(address: &str) -> Option<String> {
    let (ip, port) = match address.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        // A single colon precedes a port.
        None if address.bytes().filter(|byte| *byte == b':').count() < 2 => return None,
        None => (address, ""),
    };

    Some(match ip.parse::<Ipv6Addr>().ok()?.to_canonical() {
        IpAddr::V6(ip) if !port.is_empty() => format!("[{ip}]{port}"),
        ip => format!("{ip}{port}"),
    })
}

fn check(part: &'static str, text: &str) -> Result<(), EndpointError> {
    if text.is_empty() {
        return Err(EndpointError::Empty { part });
    }
    if text.len() > NAME_LIMIT {
        return Err(EndpointError::TooLong {
            part,
            length: text.len(),
        });
    }

    let is_allowed = |character: char| {
        character.is_ascii_alphanumeric()
            || matches!(character, '.' | ':' | '-' | '_' | '[' | ']' | '%')
    };
    match text.chars().find(|character| !is_allowed(*character)) {
        Some(found) => Err(EndpointError::Character { part, found }),
        None => Ok(()),
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.address)
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    /// `cluster/address`; without a slash the cluster is `default`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (cluster, address) = text.split_once('/').unwrap_or(("default", text));
        Self::new(cluster, address)
    }
}

/// A data-parallel rank of an engine; 0 where there is only one.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Rank(pub u32);

/// One event stream: an endpoint and a rank. Its messages are numbered from 0.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Publisher {
    pub endpoint: Endpoint,
    /// The rank whose cache the stream describes.
    pub rank: Rank,
}

impl fmt::Display for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.endpoint, self.rank.0)
    }
}

/// How complete and correct a publisher's entries are. Every answer includes it, so that a caller
/// never takes a guess for a fact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Trust {
    /// Known only from routing decisions, not from the engine.
    Estimated = 0,
    /// Events were lost: listed blocks may have been evicted, and more may exist.
    Suspect = 1,
    /// Events were missed: listed blocks exist, and more may.
    Partial = 2,
    /// The whole incarnation has been seen from sequence 0 or from an engine
    /// snapshot, or the engine has since said that its cache is empty.
    Exact = 3,
}

impl Trust {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Estimated => "estimated",
            Self::Suspect => "suspect",
            Self::Partial => "partial",
            Self::Exact => "exact",
        }
    }
}

impl fmt::Display for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_has_one_spelling() {
        for (given, canonical) in [
            ("FD00:0:0:0:0:0:0:1", "fd00::1"),
            ("[fd00:0::1]:8000", "[fd00::1]:8000"),
            ("[fd00::1]", "fd00::1"),
            ("[::ffff:10.0.0.1]:8000", "10.0.0.1:8000"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("10.0.0.1:8000", "10.0.0.1:8000"),
            ("Engine-0.svc:8000", "Engine-0.svc:8000"),
            ("fe80::1%eth0", "fe80::1%eth0"),
        ] {
            let endpoint = Endpoint::new("c", given).unwrap().canonical();
            assert_eq!(endpoint.address(), canonical);
        }
    }
}
