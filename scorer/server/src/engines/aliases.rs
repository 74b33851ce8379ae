//! The names that pools have for their engines, so that `Score` takes the candidates that `Pick` takes.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};

use common_server::config::host_port;
use proto_api::{Candidate, InvalidQuery, limits};

use super::described::{DescribedEngines, PoolMembership};
use crate::view::DirectoryReadGuards;

/// The addresses of each name, and of each URL without its scheme.
#[derive(Debug, Default)]
pub(super) struct EngineAliases(HashMap<String, Vec<SocketAddr>>);

impl EngineAliases {
    /// Untrusted pools do not count, because an engine that a query names may be sent the prompt.
    pub(super) fn new(engines: &DescribedEngines) -> Self {
        // A pod's successor takes over its name.
        let Self(mut aliases) = Self::of(engines, PoolMembership::Former);
        aliases.extend(Self::of(engines, PoolMembership::Trusted).0);
        Self(aliases)
    }

    fn of(engines: &DescribedEngines, membership: PoolMembership) -> Self {
        let mut aliases = HashMap::<_, Vec<_>>::new();
        for engine in engines.with(membership) {
            let address = engine.location.address;
            let url = &engine.location.url;
            let url = format!("{}{}", url.authority, url.path_prefix);

            for alias in [engine.name.clone(), url] {
                if alias.parse::<SocketAddr>().is_ok() {
                    continue;
                }
                let addresses = aliases.entry(alias).or_default();
                if addresses.last() != Some(&address) {
                    addresses.push(address);
                }
            }
        }
        Self(aliases)
    }

    /// DNS is not asked: a query must not wait for it, and its caller may only have the right to ask.
    fn addresses(&self, candidate: &Candidate) -> Vec<SocketAddr> {
        let text = candidate.to_string();
        let name = text.split('#').next().unwrap_or_default();
        let url = host_port::tidy(name);
        let url = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        if let Some(addresses) = self.0.get(name).or_else(|| self.0.get(url)) {
            return addresses.clone();
        }

        let authority = url.split('/').next().unwrap_or_default();
        let address = match authority.split_once(':') {
            Some((host, port)) if host.eq_ignore_ascii_case("localhost") => {
                let port = port.parse::<u16>().ok();
                port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
            }
            _ => authority.parse().ok(),
        };
        Vec::from_iter(address)
    }

    /// Replaces each name that the index does not have by the addresses that it stands for.
    pub(super) fn resolve(
        &self,
        directories: &DirectoryReadGuards<'_>,
        candidates: &mut Vec<Candidate>,
    ) -> Result<(), InvalidQuery> {
        let is_indexed = |candidate: &Candidate| {
            directories.iter().any(|directory| {
                let mut at_address = directory.at_address(candidate.address());
                at_address.any(|known| candidate.matches(&known.name))
            })
        };

        for candidate in std::mem::take(candidates) {
            let mut addresses = Vec::new();
            if !candidate.has_ip_address() && !is_indexed(&candidate) {
                addresses = self.addresses(&candidate);
            }

            if addresses.is_empty() {
                candidates.push(candidate);
            } else {
                let resolve = |address| candidate.resolved_to(address);
                candidates.extend(addresses.into_iter().filter_map(resolve));
            }
            if candidates.len() > limits::CANDIDATES {
                return Err(InvalidQuery::TooManyCandidates(candidates.len()));
            }
        }
        Ok(())
    }
}
