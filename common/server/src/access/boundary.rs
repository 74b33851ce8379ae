//! What a port refuses whatever the caller's rights: other machines, and other sites' pages.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Request};

use super::{Denied, NeededRight, Right};
use crate::listener::ClientInfo;

/// Empty where the system does not say.
static HOST_NAME: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.unwrap_or_default().trim().to_owned()
});

#[derive(Clone, Copy)]
pub struct Boundary {
    /// A request that needs more than [`Right::Ask`] is a change.
    pub needed: NeededRight,
    /// Other machines get only probes and metrics.
    pub is_private: bool,
}

impl Boundary {
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        let (path, headers) = (request.uri().path(), request.headers());
        let peer = request.extensions().get().and_then(ClientInfo::address);
        let is_public = matches!(path, "/healthz" | "/readyz" | "/metrics")
            || path.starts_with("/grpc.health.v1.Health/");
        if self.is_private && !is_public && !is_local(peer, headers) {
            return Err(Denied::NotLocal);
        }
        // A pick needs only the right to ask, but it adds load, and perhaps engines.
        let is_change = || {
            (self.needed)(request.method(), path) > Some(Right::Ask) || path.starts_with("/v1/pick")
        };
        match is_from_other_site(peer, headers) && is_change() {
            true => Err(Denied::OtherSite),
            false => Ok(()),
        }
    }
}

/// Whether a request comes over loopback and names this machine. A web page whose name resolves to
/// 127.0.0.1 comes over loopback too, but with its own name as `Host`.
pub(crate) fn is_local(peer: Option<SocketAddr>, headers: &HeaderMap) -> bool {
    let names_this_machine = |host: Authority| {
        let host = host.host().trim_matches(['[', ']']).trim_end_matches('.');
        let is_unspecified = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        is_loopback(host) || is_unspecified || host.eq_ignore_ascii_case(&HOST_NAME)
    };
    // gRPC has no `Host`, and browsers cannot speak it.
    let host = headers.get(HOST).map(|host| host.as_bytes().try_into());
    is_over_loopback(peer) && host.is_none_or(|host| host.is_ok_and(names_this_machine))
}

/// Whether a host's name or address is that of the loopback interface.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => (host.rsplit('.').next()).is_some_and(|it| it.eq_ignore_ascii_case("localhost")),
    }
}

/// Whether a browser sends the request for a page that this port did not serve.
#[must_use]
pub fn is_from_other_site(peer: Option<SocketAddr>, headers: &HeaderMap) -> bool {
    headers.get(ORIGIN).is_some_and(|origin| {
        let site = origin.to_str().ok().and_then(|it| it.split_once("://"));
        let host = headers.get(HOST).and_then(|host| host.to_str().ok());
        let is_same = (site.zip(host)).is_some_and(|((_, a), b)| a.eq_ignore_ascii_case(b));
        !is_same || (is_over_loopback(peer) && !is_local(peer, headers))
    })
}

fn is_over_loopback(peer: Option<SocketAddr>) -> bool {
    peer.is_some_and(|peer| peer.ip().to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use super::*;

    /// The refusal of `METHOD PATH`, with `Host` and `Origin` where they are not empty.
    fn refusal(is_private: bool, peer: &str, line: &str, host: &str, origin: &str) -> &'static str {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in [(HOST, host), (ORIGIN, origin)] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        let peer = SocketAddr::new(peer.parse().unwrap(), 1);
        let request = request.extension(ClientInfo::new(Some(peer)));
        let needed: NeededRight = |method, _| match *method {
            Method::GET => Some(Right::Ask),
            _ => Some(Right::Write),
        };
        match (Boundary { needed, is_private }).check(&request.body(()).unwrap()) {
            Ok(()) => "",
            Err(Denied::NotLocal) => "not local",
            Err(_) => "other site",
        }
    }

    #[test]
    fn a_private_port_gives_other_machines_only_probes_and_metrics() {
        let outside = |is_private, line| refusal(is_private, "10.0.0.9", line, "localhost", "");
        for line in ["GET /", "GET /v1/store/backup", "GET /metrics/../v1/pool"] {
            assert_eq!(
                (outside(true, line), outside(false, line)),
                ("not local", "")
            );
        }
        let health = "POST /grpc.health.v1.Health/Check";
        for line in ["GET /healthz", "GET /readyz", "GET /metrics", health] {
            assert_eq!(outside(true, line), "", "{line}");
        }
    }

    #[test]
    fn loopback_is_trusted_only_under_a_local_name() {
        let own = [
            "",
            "LocalHost:8090",
            "a.localhost.",
            "127.0.0.2:1",
            "[::1]:1",
            "[::]:1",
        ];
        for peer in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            for host in own.into_iter().chain([HOST_NAME.as_str()]) {
                assert_eq!(refusal(true, peer, "GET /", host, ""), "", "{host}");
            }
            for host in [
                "a.example",
                "localhost.example",
                "127.0.0.1.example",
                "10.0.0.1",
                "/",
            ] {
                assert_eq!(
                    refusal(true, peer, "GET /", host, ""),
                    "not local",
                    "{host}"
                );
            }
        }
    }

    #[test]
    fn only_the_ports_own_pages_make_changes() {
        for (peer, host, origin, expected) in [
            ("127.0.0.1", "localhost:8090", "", ""),
            ("127.0.0.1", "localhost:8090", "http://localhost:8090", ""),
            ("10.0.0.9", "kvatlas.example", "https://kvatlas.example", ""),
            (
                "10.0.0.9",
                "kvatlas.example",
                "https://a.example",
                "other site",
            ),
            (
                "127.0.0.1",
                "localhost:8090",
                "http://localhost:3000",
                "other site",
            ),
            ("127.0.0.1", "localhost:8090", "null", "other site"),
            (
                "127.0.0.1",
                "a.example:8090",
                "http://a.example:8090",
                "other site",
            ),
        ] {
            let seen = |line| refusal(false, peer, line, host, origin);
            assert_eq!(
                (seen("POST /register"), seen("GET /")),
                (expected, ""),
                "{origin}"
            );
        }
    }
}
