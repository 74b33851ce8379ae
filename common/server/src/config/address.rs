//! Where a listener binds.

use std::{fmt, io};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;
use tokio::net::TcpListener;

use super::host_port::{local_host_and_port, plain};
use super::units::ParseVisitor;

/// `host:port`, or a port alone. An empty host or `*` means every interface, IPv4 and IPv6; port 0 lets the system
/// choose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListenAddress {
    host: String,
    port: u16,
}

#[derive(Debug, Error)]
#[error("cannot listen on {address}: is the port taken, or the address not of this machine?")]
pub struct BindError {
    pub address: ListenAddress,
    #[source]
    pub source: io::Error,
}

impl ListenAddress {
    /// `port` on every interface.
    #[must_use]
    pub const fn any(port: u16) -> Self {
        let host = String::new();
        Self { host, port }
    }

    /// `port` on the loopback interface.
    #[must_use]
    pub fn loopback(port: u16) -> Self {
        let host = "127.0.0.1".to_owned();
        Self { host, port }
    }

    /// The same host with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        let host = self.host.clone();
        Self { host, port }
    }

    /// The configured port. 0 lets the system choose.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The host as written; empty for every interface.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    pub async fn bind(&self) -> Result<TcpListener, BindError> {
        let host = Some(self.host()).filter(|host| !host.is_empty());
        let bound = crate::socket::bind(host, self.port).await;
        bound.map_err(|source| BindError {
            address: self.clone(),
            source,
        })
    }

    fn parse(text: &str) -> Option<Self> {
        if let Ok(port) = text.trim().parse() {
            return Some(Self::any(port));
        }

        let text = plain(text);
        let (host, port) = local_host_and_port(&text)?;
        let host = if host == "*" { "" } else { host };
        Some(Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
        })
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Serialize for ListenAddress {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ListenAddress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParseVisitor {
            want: "host:port, such as 0.0.0.0:8090, [::]:8090 or :8090",
            parse: Self::parse,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addresses_parse_and_print() {
        for (text, host, port, printed) in [
            ("0.0.0.0:8090", "0.0.0.0", 8090, "0.0.0.0:8090"),
            (":8090", "", 8090, ":8090"),
            ("8090", "", 8090, ":8090"),
            ("http://[::1]:80/v1/", "::1", 80, "[::1]:80"),
            ("*:8090", "", 8090, ":8090"),
            ("[::1]:0", "::1", 0, "[::1]:0"),
            ("localhost:1", "localhost", 1, "localhost:1"),
        ] {
            let parsed = ListenAddress::parse(text).unwrap();
            assert_eq!((parsed.host(), parsed.port()), (host, port), "{text}");
            assert_eq!(parsed.to_string(), printed);
        }
    }

    #[test]
    fn wrong_addresses_are_refused() {
        let wrong = [
            "::1:80",
            "[::1:80",
            "[x]:80",
            "https://*:80",
            "",
            "host:65536",
        ];
        for text in wrong {
            assert_eq!(ListenAddress::parse(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn bind_error_names_the_address_in_use() {
        let held = ListenAddress::loopback(0).bind().await.unwrap();
        let port = held.local_addr().unwrap().port();
        let error = ListenAddress::loopback(port).bind().await.unwrap_err();
        assert!(error.to_string().contains(&format!("127.0.0.1:{port}")));
    }
}
