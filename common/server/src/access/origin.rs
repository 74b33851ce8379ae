//! Requests that a port refuses whatever the caller's rights: those from other machines to a
//! private process, and changes from the web pages of other sites (cross-site request forgery).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, Request};

use super::{Denied, NeededRight, Right};
use crate::listener::ConnectionPeerIdentity;

/// This machine's name, or an empty text if the system does not tell it.
static HOST_NAME: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.unwrap_or_default().trim().to_owned()
});

/// Istio's sidecar forwards the requests of other pods from this address.
const SIDECAR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

/// Marks a request that comes over loopback, but names another host. The handlers of gRPC do not see
/// the `:authority` themselves.
#[derive(Clone, Copy)]
pub(super) struct ForeignHostMarker;

impl ForeignHostMarker {
    pub(super) fn mark<B>(request: &mut Request<B>) {
        let remote_address = request
            .extensions()
            .get()
            .and_then(ConnectionPeerIdentity::address);
        if is_over_loopback(remote_address) && !is_local_request(request) {
            request.extensions_mut().insert(Self);
        }
    }
}

#[derive(Clone, Copy)]
pub struct OriginCheck {
    /// A request that needs more than [`Right::Ask`] is a change.
    pub needed: NeededRight,
    /// Whether other machines get only probes and metrics.
    pub is_private: bool,
}

impl OriginCheck {
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        let path = request.uri().path();
        let headers = request.headers();
        let remote_address = request
            .extensions()
            .get()
            .and_then(ConnectionPeerIdentity::address);

        let is_public = matches!(path, "/healthz" | "/readyz" | "/metrics")
            || path.starts_with("/grpc.health.v1.Health/");
        if self.is_private && !is_public && !is_local_request(request) {
            return Err(Denied::NotLocal);
        }

        if is_from_other_site(remote_address, headers) && self.is_change(request.method(), path) {
            return Err(Denied::OtherSite);
        }
        Ok(())
    }

    /// A pick needs only the right to ask. It counts as a change because it adds load, and perhaps
    /// engines.
    fn is_change(&self, method: &Method, path: &str) -> bool {
        (self.needed)(method, path) > Some(Right::Ask) || path.starts_with("/v1/pick")
    }
}

/// HTTP/2 has the host in the URI's authority.
fn is_local_request<B>(request: &Request<B>) -> bool {
    let remote_address = request
        .extensions()
        .get()
        .and_then(ConnectionPeerIdentity::address);
    is_local(remote_address, request.headers())
        && request.uri().authority().is_none_or(names_this_machine)
}

/// Whether a request comes over loopback and names this machine. A web page whose name resolves to
/// 127.0.0.1 comes over loopback too, but with its own name as `Host`.
pub(crate) fn is_local(remote_address: Option<SocketAddr>, headers: &HeaderMap) -> bool {
    if !is_over_loopback(remote_address) {
        return false;
    }

    headers.get(HOST).is_none_or(|host| {
        Authority::try_from(host.as_bytes()).is_ok_and(|authority| names_this_machine(&authority))
    })
}

fn names_this_machine(authority: &Authority) -> bool {
    let host = authority
        .host()
        .trim_matches(['[', ']'])
        .trim_end_matches('.');
    let is_unspecified = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    is_loopback(host) || is_unspecified || host.eq_ignore_ascii_case(&HOST_NAME)
}

/// Whether a host's name or address is that of the loopback interface.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return ip.to_canonical().is_loopback();
    }
    let last_label = host.rsplit('.').next().unwrap_or_default();
    last_label.eq_ignore_ascii_case("localhost")
}

/// Whether a browser sends the request for a page that this port did not serve.
#[must_use]
pub fn is_from_other_site(remote_address: Option<SocketAddr>, headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };

    let origin = origin.to_str().ok().and_then(|url| url.split_once("://"));
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let is_same_origin = match (origin, host) {
        (Some((_scheme, site)), Some(host)) => site.eq_ignore_ascii_case(host),
        _ => false,
    };

    // After DNS rebinding, a foreign page has the same origin as the `Host` that it sends.
    !is_same_origin || (is_over_loopback(remote_address) && !is_local(remote_address, headers))
}

fn is_over_loopback(remote_address: Option<SocketAddr>) -> bool {
    let ip = remote_address.map(|address| address.ip().to_canonical());
    ip.is_some_and(|ip| ip.is_loopback() && ip != SIDECAR)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use super::*;
    use crate::access::Caller;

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
        let request = request.extension(ConnectionPeerIdentity::new(Some(peer)));
        let needed: NeededRight = |method, _| match *method {
            Method::GET => Some(Right::Ask),
            _ => Some(Right::Write),
        };
        match (OriginCheck { needed, is_private }).check(&request.body(()).unwrap()) {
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
    fn grpc_caller_is_local_only_with_a_local_authority_and_without_a_sidecar() {
        for (peer, authority, is_local) in [
            ("127.0.0.1", "localhost:50051", true),
            ("::1", "[::1]:50051", true),
            ("127.0.0.1", "scorer.kvatlas.svc:50051", false),
            ("127.0.0.6", "localhost:50051", false),
            ("::ffff:127.0.0.6", "localhost:50051", false),
        ] {
            let uri = format!("http://{authority}/kvatlas.v1.Scorer/Score");
            let client =
                ConnectionPeerIdentity::new(Some(SocketAddr::new(peer.parse().unwrap(), 1)));
            let mut request = Request::post(&uri).extension(client).body(()).unwrap();

            ForeignHostMarker::mark(&mut request);

            let passes = refusal(true, peer, &format!("POST {uri}"), "", "").is_empty();
            assert_eq!(passes, is_local, "{peer} {authority}");
            assert_eq!(
                Caller::of(request.extensions()).is_local(),
                is_local,
                "{peer} {authority}"
            );
        }
    }

    #[test]
    fn cross_origin_post_is_refused_and_get_is_allowed() {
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
