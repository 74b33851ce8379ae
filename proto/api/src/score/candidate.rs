//! How a caller names endpoints.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use proto_model::{Endpoint, EndpointError, Publisher, Rank};

const URL_BYTES_MAX: usize = crate::limits::NAME_BYTES;
const RANK_BYTES_MAX: usize = 16;

/// An endpoint as a caller names it: `[cluster/]address[#rank]`, or `URL[#rank]`.
///
/// An omitted part matches anything, so a scheduler that knows only pod addresses, or engines
/// without their ranks, need not guess the rest. A port is compared only if both sides have one:
/// engines often announce themselves by pod IP alone, while gateways route to `ip:port`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Candidate {
    endpoint: Endpoint,
    /// The whole text as the caller wrote it, if that is not the canonical form.
    written: Option<String>,
    any_cluster: bool,
    rank: Option<Rank>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CandidateError {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("rank {0:?} is not a number from 0 to 4294967295; expected [cluster/]ip[:port][#rank]")]
    Rank(String),
    #[error("the URL has another scheme than http or https, or more than {URL_BYTES_MAX} bytes")]
    Url,
}

impl Candidate {
    #[must_use]
    pub fn matches(&self, publisher: &Publisher) -> bool {
        let (own_host, own_port) = host_and_port(self.endpoint.address());
        let (host, port) = host_and_port(publisher.endpoint.address());
        if own_host != host {
            return false;
        }

        let ports_match = match (own_port, port) {
            (Some(own_port), Some(port)) => own_port == port,
            _ => true,
        };

        ports_match && self.matches_cluster_and_rank(publisher)
    }

    /// Like [`matches`](Self::matches), for a publisher whose address is known to match.
    #[must_use]
    pub fn matches_cluster_and_rank(&self, publisher: &Publisher) -> bool {
        (self.any_cluster || self.endpoint.cluster() == publisher.endpoint.cluster())
            && self.rank.is_none_or(|rank| rank == publisher.rank)
    }

    /// The publisher, if the candidate has both a cluster and a rank.
    #[must_use]
    pub fn exact(&self) -> Option<Publisher> {
        if self.any_cluster {
            return None;
        }
        let rank = self.rank?;
        Some(Publisher {
            endpoint: self.endpoint.clone(),
            rank,
        })
    }

    /// An address without its port. A candidate matches only publishers with the same host.
    #[must_use]
    pub fn host_of(address: &str) -> &str {
        host_and_port(address).0
    }

    /// `ip` or `ip:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        self.endpoint.address()
    }

    /// `None` if the candidate matches any cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        (!self.any_cluster).then(|| self.endpoint.cluster())
    }

    /// `None` if it matches every rank.
    #[must_use]
    pub fn rank(&self) -> Option<Rank> {
        self.rank
    }

    #[must_use]
    pub fn has_ip_address(&self) -> bool {
        Self::host_of(self.address()).parse::<IpAddr>().is_ok()
    }

    /// Whether the caller has written anything but the index's own form, such as a URL.
    #[must_use]
    pub fn is_alias(&self) -> bool {
        self.written.is_some()
    }

    /// The same text and rank, as an alias of the engine at `address` in any cluster.
    #[must_use]
    pub fn resolved_to(&self, address: SocketAddr) -> Option<Self> {
        Some(Self {
            endpoint: address.to_string().parse().ok()?,
            written: Some(self.to_string()),
            any_cluster: true,
            rank: self.rank,
        })
    }
}

impl From<Endpoint> for Candidate {
    fn from(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            written: None,
            any_cluster: false,
            rank: None,
        }
    }
}

impl FromStr for Candidate {
    type Err = CandidateError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, rank) = match text.split_once('#') {
            None => (text, None),
            Some((name, rank)) => {
                // Answers repeat the text, so leading zeros must not make it endless.
                let parsed = rank.parse().ok().filter(|_| rank.len() <= RANK_BYTES_MAX);
                let quoted = || rank.chars().take(RANK_BYTES_MAX).collect();
                let parsed = parsed.ok_or_else(|| CandidateError::Rank(quoted()))?;
                (name, Some(Rank(parsed)))
            }
        };

        let written: Endpoint = match name.parse() {
            Ok(endpoint) => endpoint,
            Err(error) => {
                let address = address_of_url(name)?.ok_or(error)?;
                return Ok(Self {
                    endpoint: address.parse::<Endpoint>()?.canonical(),
                    written: Some(text.to_owned()),
                    any_cluster: true,
                    rank,
                });
            }
        };

        let endpoint = written.clone().canonical();
        Ok(Self {
            written: (written != endpoint).then(|| text.to_owned()),
            endpoint,
            any_cluster: !name.contains('/'),
            rank,
        })
    }
}

/// The `host:port` of a URL, which may lack either its scheme or its port. `None` for any other text.
fn address_of_url(url: &str) -> Result<Option<String>, CandidateError> {
    let (default_port, rest) = match url.trim().split_once("://") {
        None => (None, url.trim()),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(80), rest),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(443), rest),
        Some(_) => return Err(CandidateError::Url),
    };

    let authority = rest.split('/').next().unwrap_or_default();
    let address = match host_and_port(authority) {
        ("", _) => None,
        (_, Some(port)) => port.parse::<u16>().is_ok().then(|| authority.to_owned()),
        (_, None) => default_port.map(|port: u16| format!("{authority}:{port}")),
    };

    if address.is_some() && url.len() > URL_BYTES_MAX {
        return Err(CandidateError::Url);
    }
    Ok(address)
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(written) = &self.written {
            return f.write_str(written);
        }

        if !self.any_cluster {
            write!(f, "{}/", self.endpoint.cluster())?;
        }
        f.write_str(self.endpoint.address())?;
        match self.rank {
            Some(rank) => write!(f, "#{}", rank.0),
            None => Ok(()),
        }
    }
}

/// Splits `host[:port]`. An IPv6 address has a port only in the form
/// `[address]:port`, and its brackets do not count.
#[must_use]
pub fn host_and_port(address: &str) -> (&str, Option<&str>) {
    if let Some((host, rest)) = address
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        return (host, rest.strip_prefix(':'));
    }

    let bytes = address.as_bytes();
    let Some(colon) = bytes.iter().position(|byte| *byte == b':') else {
        return (address, None);
    };
    let is_ipv6 = bytes[colon + 1..].contains(&b':');
    if is_ipv6 {
        return (address, None);
    }
    (&address[..colon], Some(&address[colon + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publisher(cluster: &str, address: &str, rank: u32) -> Publisher {
        let endpoint = Endpoint::new(cluster, address).expect("test endpoint");
        Publisher {
            endpoint,
            rank: Rank(rank),
        }
    }

    #[test]
    fn candidate_treats_omitted_parts_as_wildcards() {
        let cases = [
            ("10.0.0.1:80", true),
            ("10.0.0.1:80#2", true),
            ("10.0.0.1:80#1", false),
            ("east/10.0.0.1:80", true),
            ("west/10.0.0.1:80", false),
            ("default/10.0.0.1:80", false),
            ("10.0.0.1", true),
            ("10.0.0.1:81", false),
            ("10.0.0.2", false),
            ("http://10.0.0.1:80/v1", true),
            ("HTTP://10.0.0.1/", true),
            ("https://10.0.0.1", false),
            ("http://10.0.0.1:80#2", true),
            ("http://10.0.0.1:80#1", false),
            ("http://[::ffff:10.0.0.1]", true),
            ("10.0.0.1:80/v1/models", true),
        ];

        for (text, expected) in cases {
            let candidate: Candidate = text.parse().expect(text);
            assert_eq!(
                candidate.matches(&publisher("east", "10.0.0.1:80", 2)),
                expected,
                "{text}"
            );
            assert_eq!(candidate.to_string(), text);
        }
    }

    #[test]
    fn candidate_ports_are_compared_only_if_both_sides_have_one() {
        let cases = [
            ("10.0.0.1:80", "10.0.0.1", true),
            ("[fd00::1]:80", "fd00::1", true),
            ("[fd00::1]:80", "[fd00::1]:81", false),
            ("fd00::1", "fd00::2", false),
            ("[FD00:0::1]:80", "fd00::1", true),
            ("[::ffff:10.0.0.1]:80", "10.0.0.1:80", true),
        ];

        for (text, address, expected) in cases {
            let candidate: Candidate = text.parse().expect(text);
            assert_eq!(
                candidate.matches(&publisher("c", address, 0)),
                expected,
                "{text} {address}"
            );
            assert_eq!(candidate.to_string(), text, "answers name it as asked");
        }
    }

    #[test]
    fn malformed_candidates_are_refused() {
        for text in [
            "",
            "#1",
            "a b",
            "east/",
            "a#",
            "a#-1",
            "a#4294967296",
            "a/b/c",
            "http://",
            "http://a:b",
            "http://user@a:80",
            "tcp://a:80",
        ] {
            assert!(text.parse::<Candidate>().is_err(), "{text:?}");
        }
    }
}
