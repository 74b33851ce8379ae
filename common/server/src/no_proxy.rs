//! The variable `NO_PROXY`, which lists the hosts and networks that are reached without a proxy.

use std::net::IpAddr;

use hyper::Uri;
use ipnet::IpNet;

/// Whether `no_proxy`, or else `NO_PROXY`, covers the host of `url`.
#[must_use]
pub fn bypasses_proxy(url: &Uri) -> bool {
    first_variable(["no_proxy", "NO_PROXY"]).is_some_and(|list| list_covers(&list, url))
}

/// The value of `HTTPS_PROXY`, or else of `https_proxy`, unless `url` is reached without a proxy.
#[must_use]
pub fn https_proxy_for(url: &Uri) -> Option<String> {
    first_variable(["HTTPS_PROXY", "https_proxy"]).filter(|_| !bypasses_proxy(url))
}

fn first_variable(names: [&str; 2]) -> Option<String> {
    names
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|value| !value.trim().is_empty())
}

fn list_covers(list: &str, url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().to_ascii_lowercase();
    let is_plain = url.scheme_str() == Some("http");
    let port = url.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
    let port_suffix = format!(":{port}");

    list.to_ascii_lowercase()
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .any(|entry| {
            // An IPv6 address can end as a port does, so both readings are tried.
            let without_port = entry.strip_suffix(&port_suffix);
            entry_covers(entry, &host) || without_port.is_some_and(|name| entry_covers(name, &host))
        })
}

/// An entry is a network, an address, a name that includes its subdomains, or `*` for every host.
fn entry_covers(entry: &str, host: &str) -> bool {
    let address_in = |text: &str| text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let network = entry
        .parse()
        .ok()
        .or_else(|| address_in(entry).map(IpNet::from));
    if let Some(network) = network {
        return address_in(host).is_some_and(|address| network.contains(&address));
    }

    let name = entry.trim_start_matches(['*', '.']);
    if name.is_empty() {
        return entry == "*";
    }
    host.strip_suffix(name)
        .is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_covers_listed_names_networks_and_ports_and_no_others() {
        for (list, url, is_covered) in [
            ("*", "https://10.96.0.1", true),
            (" , .", "https://hub.test", false),
            ("localhost, .SVC", "https://kubernetes.default.svc", true),
            ("*.hub.test", "https://Hub.test", true),
            ("hub.test", "https://github.test", false),
            ("hub.test:443", "https://eu.hub.test", true),
            ("hub.test:443", "http://hub.test", false),
            ("10.96.0.0/12", "https://10.96.0.1:6443", true),
            ("10.96.0.0/12", "https://10.112.0.1", false),
            ("10.96.0.1", "https://10.96.0.1:6443", true),
            ("10.96.0.1:6443", "https://10.96.0.1:6443", true),
            ("10.96.0.1:443", "https://10.96.0.1:6443", false),
            ("fd00::/8", "https://[fd00::1]", true),
            ("fd00::443", "https://[fd00::443]", true),
            ("[fd00::1]:6443", "https://[fd00::1]:6443", true),
        ] {
            let url = Uri::from_static(url);
            assert_eq!(list_covers(list, &url), is_covered, "{list} for {url}");
        }
    }
}
