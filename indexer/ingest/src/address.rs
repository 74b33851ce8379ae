//! TCP addresses as ZeroMQ writes them, and ports counted up by rank.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::str::FromStr;

use tokio::net::{TcpListener, lookup_host};

/// `tcp://host:port`; the host is `*` where a socket binds every interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TcpAddress {
    host: String,
    port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("{seen:?} is not a TCP address; write tcp://host:port")]
    NotTcp { seen: String },
    #[error("{seen:?} has no port between 0 and 65535; write tcp://host:port")]
    Port { seen: String },
    #[error("{seen:?} has no host; write tcp://host:port, or tcp://*:port to bind every interface")]
    Host { seen: String },
    #[error("port {port} + rank {rank} exceeds 65535; choose a lower port or fewer ranks")]
    RankBeyondPorts { port: u16, rank: u32 },
}

impl TcpAddress {
    pub fn new(host: &str, port: u16) -> Result<Self, AddressError> {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let allowed = |c: char| c.is_ascii_alphanumeric() || ".:-_%*".contains(c);
        if host.is_empty() || host.len() > 253 || !host.chars().all(allowed) {
            return Err(AddressError::Host {
                seen: host.chars().take(64).collect(),
            });
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }

    /// The host, without brackets around an IPv6 address.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port; 0 lets the system choose.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The address of a data-parallel rank: this port + rank. Port 0 stays 0, as in vLLM.
    pub fn for_rank(&self, rank: u32) -> Result<Self, AddressError> {
        if self.port == 0 {
            return Ok(self.clone());
        }

        let port = u32::from(self.port)
            .checked_add(rank)
            .and_then(|port| u16::try_from(port).ok())
            .ok_or(AddressError::RankBeyondPorts {
                port: self.port,
                rank,
            })?;
        Ok(Self {
            host: self.host.clone(),
            port,
        })
    }

    pub(crate) async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let found = lookup_host((self.host.as_str(), self.port)).await?;
        Ok(found.collect())
    }

    pub(crate) async fn bind(&self) -> io::Result<TcpListener> {
        let host = Some(self.host()).filter(|host| *host != "*");
        common_server::socket::bind(host, self.port).await
    }
}

impl fmt::Display for TcpAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "tcp://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "tcp://{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for TcpAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let seen = || text.chars().take(64).collect::<String>();
        let typed = text.trim().trim_end_matches('/');

        // A port alone binds every interface.
        if let Ok(port) = typed.trim_start_matches(':').parse() {
            return Self::new("*", port);
        }

        let rest = typed.strip_prefix("tcp://").unwrap_or(typed);
        if rest.contains("://") {
            return Err(AddressError::NotTcp { seen: seen() });
        }

        let (host, port) = rest
            .rsplit_once(':')
            .ok_or_else(|| AddressError::Port { seen: seen() })?;
        let port = port
            .parse()
            .map_err(|_| AddressError::Port { seen: seen() })?;
        Self::new(host, port).map_err(|_| AddressError::Host { seen: seen() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_address_parses_zeromq_spellings() {
        assert_eq!("1".parse::<TcpAddress>(), TcpAddress::new("*", 1));
        assert_eq!("h:1/".parse::<TcpAddress>(), TcpAddress::new("h", 1));

        for text in [
            "tcp://*:5557",
            "tcp://10.0.0.1:0",
            "tcp://[::1]:5557",
            "tcp://engine-0.svc:1",
        ] {
            assert_eq!(
                text.parse::<TcpAddress>().map(|a| a.to_string()),
                Ok(text.to_owned())
            );
        }
    }

    #[tokio::test]
    async fn wildcard_bind_accepts_ipv4_and_ipv6() {
        let address: TcpAddress = "tcp://*:0".parse().unwrap();
        let listener = address.bind().await.unwrap();
        let bound = listener.local_addr().unwrap();
        let connect = |ip: &'static str| tokio::net::TcpStream::connect((ip, bound.port()));
        connect("127.0.0.1").await.unwrap();
        if bound.is_ipv6() && TcpListener::bind("[::1]:0").await.is_ok() {
            connect("::1").await.unwrap();
        }
    }

    #[test]
    fn tcp_address_error_names_the_invalid_part() {
        let error = |text: &str| text.parse::<TcpAddress>().unwrap_err();
        assert!(matches!(error("ipc:///x"), AddressError::NotTcp { .. }));
        assert!(matches!(error("tcp://host"), AddressError::Port { .. }));
        assert!(matches!(
            error("tcp://host:70000"),
            AddressError::Port { .. }
        ));
        assert!(matches!(error("tcp://:1"), AddressError::Host { .. }));
        assert!(matches!(error("tcp://a b:1"), AddressError::Host { .. }));
    }

    #[test]
    fn rank_port_is_base_port_plus_rank() {
        let address: TcpAddress = "tcp://h:65534".parse().unwrap();
        assert_eq!(address.for_rank(1).unwrap().port(), 65535);
        assert!(matches!(
            address.for_rank(2),
            Err(AddressError::RankBeyondPorts { .. })
        ));
        assert!(address.for_rank(u32::MAX).is_err());
        let chosen: TcpAddress = "tcp://h:0".parse().unwrap();
        assert_eq!(chosen.for_rank(3).unwrap().port(), 0);
    }
}
