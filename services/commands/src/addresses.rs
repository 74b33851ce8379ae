//! The URLs at which the commands look for processes.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use common_server::config::host_port;
use services_config::{Config, Role};
use tokio::net::TcpStream;
use tokio::time::timeout;
use ureq::http::Uri;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An address without a scheme is plaintext.
pub(crate) fn url_of(address: &str) -> String {
    let address = host_port::plain(address);
    if address.contains("://") {
        return address;
    }
    format!("http://{address}")
}

/// Another port of the host of `url`, or of this machine.
pub(crate) fn url_with_port(url: Option<&str>, port: u16) -> String {
    let uri: Uri = url.and_then(|url| url.parse().ok()).unwrap_or_default();
    let scheme = uri.scheme_str().unwrap_or("http");
    let host = uri.host().unwrap_or("127.0.0.1");
    format!("{scheme}://{host}:{port}")
}

/// The admin port of `role`, if the role runs on this machine.
fn local_admin_url(config: &Config, role: Role) -> String {
    // Certificates name `localhost` more often than its address.
    let (scheme, this_machine) = match config.access.certificate {
        Some(_) => ("https", "localhost"),
        None => ("http", "127.0.0.1"),
    };

    let address = config.admin_address(role);
    match address.host() {
        "" | "0.0.0.0" | "::" => format!("{scheme}://{this_machine}:{}", address.port()),
        _ => format!("{scheme}://{address}"),
    }
}

/// The admin ports that a configuration file leads to, beginning with those of `preferred`. A file
/// that names scorers leads only to their hosts, because this machine may run another deployment.
pub(crate) fn configured_urls(config: &Config, preferred: Role) -> Vec<String> {
    let mut urls = Vec::new();
    for role in [preferred, Role::Scorer, Role::Gateway] {
        if config.epp.scorers.is_empty() {
            urls.push(local_admin_url(config, role));
        }
        for scorer in &config.epp.scorers {
            let port = config.admin_address(role).port();
            urls.push(url_with_port(Some(&url_of(scorer)), port));
        }
    }

    let mut seen = HashSet::new();
    urls.retain(|url| seen.insert(url.clone()));
    urls
}

/// The URL of a scorer that the process at `process_url` names. A loopback address means the host
/// of that process.
pub(crate) fn scorer_url(scorer: &str, process_url: &str) -> String {
    let url = url_of(scorer);
    let uri: Uri = url.parse().unwrap_or_default();
    let process: Uri = process_url.parse().unwrap_or_default();

    match (uri.host(), process.host()) {
        (Some(host), Some(process_host)) if is_loopback(&uri) && !is_loopback(&process) => {
            url.replacen(host, process_host, 1)
        }
        _ => url,
    }
}

fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

pub(crate) async fn first_listening(urls: &[String]) -> Option<String> {
    for url in urls {
        if is_listening(url).await {
            return Some(url.clone());
        }
    }
    None
}

/// `url` has a port and no path.
pub(crate) async fn is_listening(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use common_server::config::ListenAddress;

    use super::*;

    #[test]
    fn configured_urls_use_the_scorer_hosts_or_else_localhost() {
        let mut config = Config::default();
        config.epp.scorers = vec!["a:50051".to_owned(), "https://b:50051".to_owned()];
        config.scorer.http = ListenAddress::any(1);
        config.gateway.admin_http = Some(ListenAddress::any(2));
        assert_eq!(
            configured_urls(&config, Role::Gateway),
            ["http://a:2", "https://b:2", "http://a:1", "https://b:1"]
        );

        config.epp.scorers.clear();
        config.access.certificate = Some("tls.crt".into());
        assert_eq!(
            configured_urls(&config, Role::Scorer),
            ["https://localhost:1", "https://localhost:2"]
        );
    }

    #[test]
    fn loopback_scorer_address_resolves_to_the_reporting_host() {
        assert_eq!(scorer_url("a:1", "http://b:2"), "http://a:1");
        assert_eq!(scorer_url("127.0.0.1:1", "http://b:2"), "http://b:1");
        assert_eq!(scorer_url("https://[::1]:1", "http://b:2"), "https://b:1");
        assert_eq!(
            scorer_url("[::1]:1", "http://localhost:2"),
            "http://[::1]:1"
        );
    }
}
