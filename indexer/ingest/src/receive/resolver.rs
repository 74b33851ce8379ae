//! Identifies a message's publisher from the socket's configuration and the message's topic.

use std::net::IpAddr;
use std::sync::Arc;

use proto_model::{Endpoint, EndpointError, Publisher, Rank};

use crate::address::TcpAddress;
use crate::decode::{Topic, TopicError, with_brackets};
use crate::settings::{BindSettings, ConnectSettings, IngestSettings};

/// The largest data-parallel rank that is accepted.
const RANK_MAX: u32 = 65_535;

/// One publisher's stream of messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PublisherStreamDescriptor {
    pub(crate) publisher: Publisher,
    /// The model as the topic or the configuration names it.
    pub(crate) model: String,
    /// The engine's replay socket.
    pub(crate) replay: Option<TcpAddress>,
    /// The engine's snapshot socket.
    pub(crate) snapshot: Option<TcpAddress>,
    /// The remote address, if a topic named the endpoint; `None` if the configuration named it.
    pub(crate) named_by: Option<IpAddr>,
    /// The topic of its messages, where that is known before a replay.
    pub(crate) topic: Option<Arc<str>>,
    /// Whether the engine itself named its sockets. They then hold for this connection only.
    pub(crate) is_pooled: bool,
}

/// Attributes the messages of one socket to publishers, by the socket's configuration.
#[derive(Debug)]
pub(crate) struct PublisherResolver {
    cluster: String,
    identity: Option<(Endpoint, String)>,
    /// Whether the identity takes precedence over the topic.
    identity_overrides: bool,
    rank: u32,
    replay: ReplayAddressRule,
    /// On the connection's remote address.
    snapshot_port: Option<u16>,
    require_source_address: bool,
    is_pooled: bool,
    /// The topics to subscribe to.
    pub(crate) topic_prefix: String,
}

#[derive(Debug)]
enum ReplayAddressRule {
    Absent,
    Address(TcpAddress),
    /// On the topic's host, this port + rank.
    TopicPort(u16),
    /// On the connection's remote address, because a host name may have many, and an engine many nodes.
    RemotePort(u16),
}

/// Why a message cannot be attributed to a publisher.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("topic is empty and the socket has no configured identity")]
    Unnamed,
    #[error("{0}")]
    Topic(#[from] TopicError),
    #[error("{0}")]
    Endpoint(#[from] EndpointError),
    #[error("topic names {named}, but the message comes from {remote}")]
    OtherAddress { named: String, remote: IpAddr },
    #[error("rank {rank} exceeds {RANK_MAX}")]
    Rank { rank: u32 },
}

impl ResolveError {
    /// The name used in metrics.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Unnamed => "unnamed",
            Self::Topic(_) | Self::Endpoint(_) => "topic",
            Self::OtherAddress { .. } => "other_address",
            Self::Rank { .. } => "rank",
        }
    }
}

impl PublisherResolver {
    pub(crate) fn bound(
        config: &BindSettings,
        settings: &IngestSettings,
        rank: u32,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            cluster: settings.cluster.clone(),
            identity: identity(&config.endpoint, &config.model, &settings.cluster)?,
            identity_overrides: false,
            rank,
            replay: settings
                .replay_port
                .map_or(ReplayAddressRule::Absent, ReplayAddressRule::TopicPort),
            snapshot_port: None,
            require_source_address: settings.require_source_address,
            is_pooled: false,
            topic_prefix: settings.topic_prefix.clone(),
        })
    }

    /// `replay` is the replay address of this rank.
    pub(crate) fn connected(
        config: &ConnectSettings,
        settings: &IngestSettings,
        rank: u32,
        replay: Option<TcpAddress>,
    ) -> Result<Self, EndpointError> {
        let may_be_many = config.endpoint.is_none();
        let is_same_host = |replay: &TcpAddress| {
            let events = config.address.parse::<TcpAddress>();
            events.is_ok_and(|events| events.host() == replay.host())
        };
        let replay = match replay {
            None => ReplayAddressRule::Absent,
            Some(replay) if may_be_many && is_same_host(&replay) => {
                ReplayAddressRule::RemotePort(replay.port())
            }
            Some(replay) => ReplayAddressRule::Address(replay),
        };

        Ok(Self {
            cluster: settings.cluster.clone(),
            identity: identity(&config.endpoint, &config.model, &settings.cluster)?,
            identity_overrides: true,
            rank,
            replay,
            snapshot_port: None,
            require_source_address: false,
            is_pooled: false,
            topic_prefix: settings.topic_prefix.clone(),
        })
    }

    /// The socket of one rank of an engine in the pool.
    pub(crate) fn pooled(
        publisher: Publisher,
        model: String,
        topic: String,
        replay_port: Option<u16>,
        snapshot_port: Option<u16>,
    ) -> Self {
        Self {
            cluster: publisher.endpoint.cluster().to_owned(),
            identity: Some((publisher.endpoint, model)),
            identity_overrides: true,
            rank: publisher.rank.0,
            replay: replay_port.map_or(ReplayAddressRule::Absent, ReplayAddressRule::RemotePort),
            snapshot_port,
            require_source_address: false,
            is_pooled: true,
            topic_prefix: topic,
        }
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.is_pooled
    }

    pub(crate) fn has_replay(&self) -> bool {
        !matches!(self.replay, ReplayAddressRule::Absent)
    }

    /// The stream that the configuration names, known before the first message.
    pub(crate) fn configured(&self, remote: IpAddr) -> Option<PublisherStreamDescriptor> {
        if !self.identity_overrides {
            return None;
        }
        let (endpoint, model) = self.identity.clone()?;
        Some(self.stream(endpoint, model, self.rank, remote))
    }

    /// Whether the configuration identifies the publisher, regardless of the topic.
    pub(crate) fn names_one_engine(&self) -> bool {
        self.identity_overrides && self.identity.is_some()
    }

    /// The stream of a message. A message is only ever attributed to the endpoint that its topic or
    /// the socket's identity names.
    pub(crate) fn resolve(
        &self,
        topic: &str,
        rank: Option<u32>,
        remote: IpAddr,
    ) -> Result<PublisherStreamDescriptor, ResolveError> {
        // A pooled engine has named the rank of each socket itself.
        let rank = match rank {
            Some(rank) if !self.is_pooled => rank,
            _ => self.rank,
        };
        if rank > RANK_MAX {
            return Err(ResolveError::Rank { rank });
        }

        if self.identity_overrides
            && let Some((endpoint, model)) = self.identity.clone()
        {
            return Ok(self.stream(endpoint, model, rank, remote));
        }

        match Topic::parse(topic)? {
            Topic::Unnamed => {
                let (endpoint, model) = self.identity.clone().ok_or(ResolveError::Unnamed)?;
                Ok(self.stream(endpoint, model, rank, remote))
            }
            Topic::Endpoint { address, model } => {
                let address = with_brackets(address, remote);
                let endpoint = Endpoint::new(&self.cluster, &address)?.canonical();
                self.check_remote(endpoint.address(), remote)?;
                Ok(PublisherStreamDescriptor {
                    named_by: Some(remote.to_canonical()),
                    topic: Some(topic.into()),
                    ..self.stream(endpoint, model.to_owned(), rank, remote)
                })
            }
        }
    }

    fn check_remote(&self, address: &str, remote: IpAddr) -> Result<(), ResolveError> {
        let named = host_of(address);
        if self.require_source_address && named.parse() != Ok(remote.to_canonical()) {
            return Err(ResolveError::OtherAddress {
                named: named.to_owned(),
                remote,
            });
        }
        Ok(())
    }

    fn stream(
        &self,
        endpoint: Endpoint,
        model: String,
        rank: u32,
        remote: IpAddr,
    ) -> PublisherStreamDescriptor {
        let on_remote = |port| TcpAddress::new(&remote.to_canonical().to_string(), port).ok();
        let replay = match &self.replay {
            ReplayAddressRule::Absent => None,
            ReplayAddressRule::Address(address) => Some(address.clone()),
            ReplayAddressRule::TopicPort(port) => replay_address(&endpoint, *port, rank),
            ReplayAddressRule::RemotePort(port) => on_remote(*port),
        };

        PublisherStreamDescriptor {
            publisher: Publisher {
                endpoint,
                rank: Rank(rank),
            },
            model,
            replay,
            snapshot: self.snapshot_port.and_then(on_remote),
            named_by: None,
            topic: self.is_pooled.then(|| self.topic_prefix.as_str().into()),
            is_pooled: self.is_pooled,
        }
    }
}

fn identity(
    address: &Option<String>,
    model: &Option<String>,
    cluster: &str,
) -> Result<Option<(Endpoint, String)>, EndpointError> {
    let Some((address, model)) = address.as_ref().zip(model.clone()) else {
        return Ok(None);
    };
    Ok(Some((Endpoint::new(cluster, address)?.canonical(), model)))
}

/// The replay socket of an engine that connects to the ingestor. `port` is that of rank 0.
pub(crate) fn replay_address(endpoint: &Endpoint, port: u16, rank: u32) -> Option<TcpAddress> {
    let first = TcpAddress::new(host_of(endpoint.address()), port).ok()?;
    first.for_rank(rank).ok()
}

/// `None` if the endpoint has a host name.
pub(crate) fn ip_of(endpoint: &Endpoint) -> Option<IpAddr> {
    host_of(endpoint.address()).parse().ok()
}

/// The host of `ip`, `ip:port`, `[ipv6]:port` or a bare IPv6 address.
fn host_of(address: &str) -> &str {
    if let Some((host, _)) = address
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'))
    {
        return host;
    }
    match address.split_once(':') {
        Some((host, port)) if !port.contains(':') => host,
        _ => address,
    }
}

/// Caches a connection's last stream, because nearly every message has the same topic.
#[derive(Debug, Default)]
pub(crate) struct LastStreamCache {
    last: Option<(String, Option<u32>, Arc<PublisherStreamDescriptor>)>,
}

impl LastStreamCache {
    /// As [`PublisherResolver::resolve`]. `rank` is `None` for an unreadable payload, which is
    /// attributed to the topic's last rank.
    pub(crate) fn resolve(
        &mut self,
        resolver: &PublisherResolver,
        topic: &str,
        rank: Option<Option<u32>>,
        remote: IpAddr,
    ) -> Result<Arc<PublisherStreamDescriptor>, ResolveError> {
        if let Some((last_topic, last_rank, stream)) = &self.last
            && last_topic == topic
            && rank.is_none_or(|rank| rank == *last_rank)
        {
            return Ok(Arc::clone(stream));
        }

        let rank = rank.flatten();
        let stream = Arc::new(resolver.resolve(topic, rank, remote)?);
        self.last = Some((topic.to_owned(), rank, Arc::clone(&stream)));
        Ok(stream)
    }
}

#[cfg(test)]
mod tests;
