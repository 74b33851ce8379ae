//! Validates the addresses of other processes: `host:port`, where the host may be a DNS name.

use super::Mistakes;

const WANT: &str = "host:port, such as store-1:7400 or 10.0.0.1:7400";

pub fn check(path: impl Into<String>, text: &str, mistakes: &mut Mistakes) {
    if !is_host_port(text) {
        mistakes.push(path, format!("{text:?}"), WANT);
    }
}

/// Like [`check`], but allows an `http://` or `https://` prefix.
pub fn check_url(path: impl Into<String>, text: &str, mistakes: &mut Mistakes) {
    let plain = text.strip_prefix("http://").unwrap_or(text);
    let address = text.strip_prefix("https://").unwrap_or(plain);
    check(path, address, mistakes);
}

pub fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let host = match host.strip_prefix('[') {
        Some(bracketed) => bracketed
            .strip_suffix(']')
            .filter(|host| host.parse::<std::net::Ipv6Addr>().is_ok()),
        None => Some(host).filter(|host| !host.contains(':')),
    };
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "/*@[]".contains(c);
    host.is_some_and(|host| !host.is_empty() && !host.contains(is_forbidden))
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use super::is_host_port;

    #[test]
    fn names_and_addresses_with_a_port_are_right() {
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
            "*:7400",
        ] {
            assert!(!is_host_port(text), "{text}");
        }
    }
}
