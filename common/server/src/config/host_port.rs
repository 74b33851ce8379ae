//! Addresses of other processes, as people type them: `host:port`, where the host may be a DNS name.

use std::net::{Ipv4Addr, Ipv6Addr};

use hyper::http::uri::Authority;
use serde::{Deserialize, Deserializer};

use super::ValidationErrors;

/// The limit of DNS.
const HOST_BYTES_MAX: usize = 255;

const WANT: &str = "host:port, such as store-1:7400 or 10.0.0.1:7400";

/// The paths of OpenAI's API that people paste together with an address.
const PASTED_PATHS: [&str; 4] = [
    "/v1",
    "/v1/models",
    "/v1/completions",
    "/v1/chat/completions",
];

/// Removes what people paste with an address: blanks, a last slash, and OpenAI's `/v1` with its
/// usual routes. A bare port means that port on this machine.
#[must_use]
pub fn tidy(text: &str) -> String {
    let text = text.trim().trim_end_matches('/');
    // In `http://v1`, the `v1` is a host and not a path.
    let base = PASTED_PATHS
        .iter()
        .find_map(|path| text.strip_suffix(path))
        .filter(|base| !base.ends_with('/'))
        .unwrap_or(text);

    if let Some((scheme, rest)) = base.split_once("://") {
        format!("{}://{rest}", scheme.to_ascii_lowercase())
    } else if let Ok(port) = base.parse::<u16>() {
        format!("127.0.0.1:{port}")
    } else {
        base.to_owned()
    }
}

/// Like [`tidy`], but also removes a plaintext scheme. `https://` stays.
#[must_use]
pub fn plain(text: &str) -> String {
    let text = tidy(text);
    match text.split_once("://") {
        Some(("http" | "grpc" | "tcp", address)) => address.to_owned(),
        _ => text,
    }
}

/// For lists of addresses: `#[serde(deserialize_with = "host_port::list")]`.
pub fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    Ok(texts
        .iter()
        .flat_map(|text| split(text))
        .map(plain)
        .collect())
}

/// The addresses in a text, between commas or blanks. A text with a `=NAME` is one address unless
/// every part begins with an address, because a name may have commas and blanks.
#[must_use]
pub fn split(text: &str) -> Vec<&str> {
    let parts: Vec<_> = text
        .split(|character: char| character == ',' || character.is_whitespace())
        .filter(|part| !part.is_empty())
        .collect();

    let begins_with_address = |part: &&str| {
        let address = tidy(part.split('=').next().unwrap_or_default());
        address.contains("://") || is_host_port(&address)
    };
    let is_one_named_address = text.contains('=') && !parts.iter().all(begins_with_address);
    if is_one_named_address || parts.is_empty() {
        return vec![text];
    }
    parts
}

pub fn check(path: impl Into<String>, text: &str, errors: &mut ValidationErrors) {
    if !is_host_port(text) {
        errors.push(path, format!("{text:?}"), WANT);
    }
}

/// Like [`check`], but allows an `http://` or `https://` prefix.
pub fn check_url(path: impl Into<String>, text: &str, errors: &mut ValidationErrors) {
    let plain = text.strip_prefix("http://").unwrap_or(text);
    let address = text.strip_prefix("https://").unwrap_or(plain);
    check(path, address, errors);
}

pub fn is_host_port(text: &str) -> bool {
    host_and_port(text).is_some()
}

/// Splits an address to connect to. An IPv6 host keeps its brackets.
#[must_use]
pub fn host_and_port(text: &str) -> Option<(&str, u16)> {
    local_host_and_port(text).filter(|(host, port)| !matches!(*host, "" | "*") && *port > 0)
}

/// Splits an address to listen on, whose host may also be empty or `*`, and whose port may be 0.
#[must_use]
pub fn local_host_and_port(text: &str) -> Option<(&str, u16)> {
    let authority: Authority = text.parse().ok()?;
    let host = text
        .strip_suffix(authority.port()?.as_str())?
        .strip_suffix(':')?;

    let is_valid = match host.strip_prefix('[') {
        Some(bracketed) => bracketed.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        // The resolver would read `10.0.0.010` as 10.0.0.8, and `10.0.1` as 10.0.0.1.
        None if is_dotted_number(host) => host.parse::<Ipv4Addr>().is_ok(),
        None => host == authority.host() && host.len() <= HOST_BYTES_MAX,
    };
    is_valid.then_some((host, authority.port_u16()?))
}

fn is_dotted_number(host: &str) -> bool {
    host.contains('.') && host.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.'))
}

/// The name that the certificate of `host:port`, or of a host alone, must have.
#[must_use]
pub fn server_name(address: &str) -> &str {
    let host = host_and_port(address).map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_address_are_equal() {
        for text in [
            "8000",
            " 127.0.0.1:8000/",
            "HTTP://127.0.0.1:8000/v1/",
            "grpc://127.0.0.1:8000",
            "http://127.0.0.1:8000/v1/chat/completions",
        ] {
            assert_eq!(plain(text), "127.0.0.1:8000", "{text}");
        }

        assert_eq!(plain("https://a/llm/v1"), "https://a/llm");
        assert_eq!(tidy("http://v1"), "http://v1");

        assert_eq!(split("a:1=x, b:2 c:3,"), ["a:1=x", "b:2", "c:3"]);
        assert_eq!(split("a:1=rack 3, left"), ["a:1=rack 3, left"]);
        assert_eq!(split("a:1=zone=a,rack=3"), ["a:1=zone=a,rack=3"]);
        assert_eq!(split("a:1=llama3:8b,qwen:7b"), ["a:1=llama3:8b,qwen:7b"]);
    }

    #[test]
    fn host_port_requires_valid_host_and_port() {
        for text in ["store-1:7400", "10.0.0.1:1", "[::1]:7400", "a.b.svc:65535"] {
            assert!(is_host_port(text), "{text}");
        }

        for text in [
            "",
            "store-1",
            ":7400",
            "store-1:0",
            "store-1:65536",
            "http://store-1:7400",
            "::1:7400",
            "[x]:1",
            "10.0.0.010:1",
            "10.0.1:1",
            "10.0.0.256:1",
            "*:7400",
            "me@store-1:7400",
            "store 1:7400",
            "store/1:7400",
        ] {
            assert!(!is_host_port(text), "{text}");
        }
    }
}
