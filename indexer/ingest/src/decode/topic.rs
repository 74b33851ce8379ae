//! Topics that name an endpoint and a model: `kv@<ip[:port]>@<model>`.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv6Addr};

use proto_model::{Endpoint, EndpointError};

/// What every topic that names an endpoint begins with; also the right
/// subscription filter.
pub const TOPIC_PREFIX: &str = "kv@";

/// Longest accepted model name, in bytes.
const MODEL_LIMIT: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic<'a> {
    /// The empty topic: the configuration must name the publisher.
    Unnamed,
    Endpoint {
        /// `ip` or `ip:port`, as configured in the engine; a valid part of a
        /// [`proto_model::Endpoint`].
        address: &'a str,
        /// The model's name; may contain `/` and `@`.
        model: &'a str,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    #[error("topic begins with {found:?}; set the engine's topic to kv@<ip[:port]>@<model>")]
    Prefix { found: String },
    #[error("topic {TOPIC_PREFIX}{address} names no model; append @<model>")]
    ModelMissing { address: String },
    #[error("topic model is empty; append the served model's name after the second @")]
    ModelEmpty,
    #[error("topic model has {bytes} bytes; at most {MODEL_LIMIT} are accepted")]
    ModelTooLong { bytes: usize },
    #[error("topic model contains {found:?}; control characters are not accepted")]
    ModelCharacter { found: char },
    #[error("topic address: {0}")]
    Address(#[from] EndpointError),
    #[error("topic address has unpaired brackets; write IPv6 with a port as [ip]:port")]
    Brackets,
    #[error("topic address {found:?} is no IPv6 address")]
    Ipv6 { found: String },
    #[error("topic port is {found:?}; expected 1 to 65535")]
    Port { found: String },
}

impl<'a> Topic<'a> {
    /// An address never contains `@`, so everything after the second one is the model's name.
    pub fn parse(topic: &'a str) -> Result<Self, TopicError> {
        if topic.is_empty() {
            return Ok(Self::Unnamed);
        }

        let rest = topic
            .strip_prefix(TOPIC_PREFIX)
            .ok_or_else(|| TopicError::Prefix {
                found: topic.chars().take(32).collect(),
            })?;
        let (address, model) = rest
            .split_once('@')
            .ok_or_else(|| TopicError::ModelMissing {
                address: rest.chars().take(64).collect(),
            })?;

        check_address(address)?;
        check_model(model)?;
        Ok(Self::Endpoint { address, model })
    }
}

fn check_model(model: &str) -> Result<(), TopicError> {
    if model.is_empty() {
        return Err(TopicError::ModelEmpty);
    }
    if model.len() > MODEL_LIMIT {
        return Err(TopicError::ModelTooLong { bytes: model.len() });
    }
    match model.chars().find(|c| c.is_control()) {
        Some(found) => Err(TopicError::ModelCharacter { found }),
        None => Ok(()),
    }
}

fn check_address(address: &str) -> Result<(), TopicError> {
    // `Endpoint` defines which characters an address may contain.
    Endpoint::new("default", address)?;

    if let Some(rest) = address.strip_prefix('[') {
        let (ip, port) = rest.split_once(']').ok_or(TopicError::Brackets)?;
        check_ipv6(ip)?;
        return match port.strip_prefix(':') {
            Some(port) => check_port(port),
            None if port.is_empty() => Ok(()),
            None => Err(TopicError::Brackets),
        };
    }

    if address.contains(['[', ']']) {
        return Err(TopicError::Brackets);
    }
    match address.matches(':').count() {
        0 => Ok(()),
        1 => check_host_and_port(address),
        _ => check_ipv6(address),
    }
}

fn check_host_and_port(address: &str) -> Result<(), TopicError> {
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    Endpoint::new("default", host)?;
    check_port(port)
}

fn check_ipv6(text: &str) -> Result<(), TopicError> {
    // A zone such as %eth0 may follow a link-local address.
    let ip = text.split_once('%').map_or(text, |(ip, _)| ip);
    match ip.parse::<Ipv6Addr>() {
        Ok(_) => Ok(()),
        Err(_) => Err(TopicError::Ipv6 {
            found: text.to_owned(),
        }),
    }
}

fn check_port(text: &str) -> Result<(), TopicError> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse::<u16>() {
        Ok(port) if digits && port > 0 => Ok(()),
        _ => Err(TopicError::Port {
            found: text.to_owned(),
        }),
    }
}

/// `[fd00::2]:8000` for `fd00::2:8000`, if the message comes from `fd00::2`.
pub(crate) fn with_brackets(address: &str, remote: IpAddr) -> Cow<'_, str> {
    let is_remote = |ip: &str| {
        ip.parse::<Ipv6Addr>()
            .is_ok_and(|ip| IpAddr::V6(ip) == remote)
    };
    match address.rsplit_once(':') {
        Some((ip, port)) if is_remote(ip) && port.parse::<u16>().is_ok() => {
            Cow::Owned(format!("[{ip}]:{port}"))
        }
        _ => Cow::Borrowed(address),
    }
}

/// The end of an IPv6 address that looks like a port without brackets before it, unless the
/// message comes from that very address.
pub(crate) fn unclear_port(address: &str, remote: IpAddr) -> Option<&str> {
    let ip: Ipv6Addr = address.parse().ok()?;
    let (_, last) = address.rsplit_once(':')?;
    let is_port = last.len() == 4 && last.bytes().all(|byte| byte.is_ascii_digit());
    (is_port && IpAddr::V6(ip) != remote).then_some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unbracketed_ipv6_topic_is_disambiguated_by_peer_address() {
        let address = "fd00::2:8000";
        let remote = |text: &str| text.parse().unwrap();

        assert_eq!(with_brackets(address, remote("fd00::2")), "[fd00::2]:8000");
        assert_eq!(with_brackets(address, remote("10.0.0.1")), address);
        assert_eq!(
            with_brackets("10.0.0.1:80", remote("10.0.0.1")),
            "10.0.0.1:80"
        );

        assert_eq!(unclear_port(address, remote("10.0.0.1")), Some("8000"));
        assert_eq!(unclear_port(address, remote(address)), None);
        assert_eq!(unclear_port("[fd00::2]:8000", remote("10.0.0.1")), None);
    }
}
