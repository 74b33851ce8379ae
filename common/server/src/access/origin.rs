//! Requests that a port refuses whatever the caller's rights: those from hosts that it does not
//! admit, and changes from the web pages of other sites (cross-site request forgery).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, Request, Version};

use super::{Allowlist, Denied, NeededRight, Right, Stranger};
use crate::listener::ConnectionPeerIdentity;

/// This machine's name, or an empty text if the system does not tell it.
static HOST_NAME: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.unwrap_or_default().trim().to_owned()
});

/// Istio's sidecar forwards the requests of other pods from this address.
const SIDECAR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

const SGL_ROUTER_SERVICE: &str = "/kv_indexer.v1.KVIndexer/";

/// Marks a request that comes over loopback, but names another host. The handlers of gRPC do not see
/// the `:authority` themselves.
#[derive(Clone, Copy)]
pub(super) struct ForeignHostMarker;

impl ForeignHostMarker {
    pub(super) fn mark<B>(request: &mut Request<B>) {
        if comes_over_loopback(remote_address(request)) && !is_local_request(request) {
            request.extensions_mut().insert(Self);
        }
    }
}

/// Marks a request that has shown a secret of a store's members. Its address then does not matter.
#[derive(Clone, Copy)]
pub struct StoreMemberMarker;

/// Where the requests to a port may come from. Probes and metrics may come from anywhere.
pub enum OriginCheck {
    /// For the ports of Envoy and sgl-router. Envoy names no host, so only the address counts.
    Address(Allowlist),
    Api(ApiOrigins),
}

pub struct ApiOrigins {
    /// A request that needs more than [`Right::Ask`] is a change.
    pub needed: NeededRight,
    /// Whether only this machine is admitted, whatever the lists say.
    pub is_private: bool,
    pub callers: Allowlist,
    /// Takes the place of `callers` for a request that needs [`Right::Administer`].
    pub administrators: Allowlist,
}

impl OriginCheck {
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        let path = request.uri().path();
        if matches!(path, "/healthz" | "/readyz" | "/metrics")
            || path.starts_with("/grpc.health.v1.Health/")
        {
            return Ok(());
        }

        match self {
            Self::Address(_) if comes_over_loopback(remote_address(request)) => Ok(()),
            Self::Address(allowlist) => check_address(allowlist, request),
            Self::Api(origins) => origins.check(request),
        }
    }
}

impl ApiOrigins {
    fn check<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        if !is_local_request(request) {
            self.check_remote(request)?;
        }

        if is_from_other_site(remote_address(request), request.headers())
            && self.is_change(request.method(), request.uri().path())
        {
            return Err(Denied::OtherSite);
        }
        Ok(())
    }

    fn check_remote<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        if self.is_private {
            return Err(Denied::NotLocal);
        }
        if self.callers.is_open() && self.administrators.is_open()
            || request.extensions().get::<StoreMemberMarker>().is_some()
        {
            return Ok(());
        }

        let needed = (self.needed)(request.method(), request.uri().path());
        let administers = needed == Some(Right::Administer);

        if comes_over_loopback(remote_address(request)) {
            // No web page can speak gRPC, whose clients may send a list of addresses as the authority.
            let is_grpc = request.version() == Version::HTTP_2;
            // Many systems give their own name a loopback address.
            let is_listed = |host: Authority| self.callers.has_name(host.host());
            if (is_grpc && !administers) || requested_host(request).is_some_and(is_listed) {
                return Ok(());
            }
        }

        let allowlist = if administers {
            &self.administrators
        } else {
            &self.callers
        };
        check_address(allowlist, request)
    }

    /// A pick needs only the right to ask. It counts as a change because it adds load, and perhaps
    /// engines.
    fn is_change(&self, method: &Method, path: &str) -> bool {
        (self.needed)(method, path) > Some(Right::Ask) || path.starts_with("/v1/pick")
    }
}

fn check_address<B>(allowlist: &Allowlist, request: &Request<B>) -> Result<(), Denied> {
    // A connection without an address is closed already.
    let nobody = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let caller = remote_address(request).map_or(nobody, |from| from.ip());
    let denied = |stranger: Stranger| {
        if request.uri().path().starts_with(SGL_ROUTER_SERVICE) {
            Denied::StrangerSglRouter(stranger)
        } else {
            Denied::Stranger(stranger)
        }
    };
    allowlist.check_listed(caller).map_err(denied)
}

fn remote_address<B>(request: &Request<B>) -> Option<SocketAddr> {
    let connection = request.extensions().get();
    connection.and_then(ConnectionPeerIdentity::address)
}

fn requested_host<B>(request: &Request<B>) -> Option<Authority> {
    let of_header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(of_header)
}

/// HTTP/2 has the host in the URI's authority.
fn is_local_request<B>(request: &Request<B>) -> bool {
    is_local(remote_address(request), request.headers())
        && request.uri().authority().is_none_or(names_this_machine)
}

/// Whether a request comes over loopback and names this machine. A web page whose name resolves to
/// 127.0.0.1 comes over loopback too, but with its own name as `Host`.
pub(crate) fn is_local(remote_address: Option<SocketAddr>, headers: &HeaderMap) -> bool {
    if !comes_over_loopback(remote_address) {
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
    !is_same_origin || (comes_over_loopback(remote_address) && !is_local(remote_address, headers))
}

fn comes_over_loopback(remote_address: Option<SocketAddr>) -> bool {
    remote_address.is_some_and(|address| is_over_loopback(address.ip()))
}

pub(super) fn is_over_loopback(caller: IpAddr) -> bool {
    let caller = caller.to_canonical();
    caller.is_loopback() && caller != SIDECAR
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use super::*;
    use crate::access::{Caller, HostEntry, Hosts, Scope};

    /// A `GET` asks, a `DELETE` administers, and all else writes.
    fn open_origins() -> ApiOrigins {
        ApiOrigins {
            needed: |method, _| match *method {
                Method::GET => Some(Right::Ask),
                Method::DELETE => Some(Right::Administer),
                _ => Some(Right::Write),
            },
            is_private: false,
            callers: Allowlist::EVERYBODY,
            administrators: Allowlist::EVERYBODY,
        }
    }

    /// `METHOD PATH`, with `Host` and `Origin` where they are not empty.
    fn request(peer: &str, line: &str, host: &str, origin: &str) -> Request<()> {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in [(HOST, host), (ORIGIN, origin)] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        let peer = SocketAddr::new(peer.parse().unwrap(), 1);
        let request = request.extension(ConnectionPeerIdentity::new(Some(peer)));
        request.body(()).unwrap()
    }

    fn verdict(check: &OriginCheck, request: &Request<()>) -> &'static str {
        match check.check(request) {
            Ok(()) => "",
            Err(Denied::NotLocal) => "not local",
            Err(Denied::Stranger(_)) => "stranger",
            Err(Denied::StrangerSglRouter(_)) => "unavailable",
            Err(_) => "other site",
        }
    }

    fn refusal(is_private: bool, peer: &str, line: &str, host: &str, origin: &str) -> &'static str {
        let check = OriginCheck::Api(ApiOrigins {
            is_private,
            ..open_origins()
        });
        verdict(&check, &request(peer, line, host, origin))
    }

    fn allowlist(scope: Scope, hosts: &str) -> Allowlist {
        Allowlist::new(scope, vec![Hosts::new(HostEntry::split(hosts).unwrap())])
    }

    #[tokio::test]
    async fn api_admits_listed_hosts_and_lets_only_administrators_administer() {
        let check = OriginCheck::Api(ApiOrigins {
            callers: allowlist(Scope::Api, "10.0.0.0/24 store-1.localhost.invalid"),
            administrators: allowlist(Scope::Administration, "10.0.0.1"),
            ..open_origins()
        });
        let sgl_router = "POST /kv_indexer.v1.KVIndexer/MatchExternalKvPrefix";

        for (peer, line, host, expected) in [
            ("10.0.1.9", "GET /", "localhost", "stranger"),
            ("10.0.1.9", "GET /", "store-1.localhost.invalid", "stranger"),
            ("10.0.1.9", sgl_router, "", "unavailable"),
            ("10.0.1.9", "GET /metrics", "", ""),
            ("10.0.0.9", "POST /v1/routes", "a.example", ""),
            ("10.0.0.9", "DELETE /v1/endpoints", "", "stranger"),
            ("10.0.0.1", "DELETE /v1/endpoints", "", ""),
            ("127.0.0.1", "DELETE /v1/endpoints", "localhost:1", ""),
            ("127.0.0.1", "GET /", "rebound.example", "stranger"),
            ("127.0.0.1", "GET /", "Store-1.localhost.invalid:1", ""),
        ] {
            let seen = verdict(&check, &request(peer, line, host, ""));
            assert_eq!(seen, expected, "{peer} {line} {host}");
        }

        let mut of_member = request("10.0.1.9", "DELETE /", "", "");
        of_member.extensions_mut().insert(StoreMemberMarker);
        assert_eq!(verdict(&check, &of_member), "");
    }

    #[tokio::test]
    async fn grpc_client_on_this_machine_may_ask_under_any_authority() {
        let check = OriginCheck::Api(ApiOrigins {
            callers: Allowlist::new(Scope::Api, Vec::new()),
            administrators: Allowlist::new(Scope::Administration, Vec::new()),
            ..open_origins()
        });

        for (peer, line, expected) in [
            ("127.0.0.1", "POST http://scorers/Score", ""),
            ("127.0.0.1", "DELETE http://scorers/Remove", "stranger"),
            ("127.0.0.6", "POST http://scorers/Score", "stranger"),
        ] {
            let mut call = request(peer, line, "", "");
            *call.version_mut() = Version::HTTP_2;
            assert_eq!(verdict(&check, &call), expected, "{peer} {line}");
        }
    }

    #[tokio::test]
    async fn envoy_on_this_machine_is_admitted_whatever_host_it_names() {
        let check = OriginCheck::Address(allowlist(Scope::ExtProc, "10.0.0.1"));
        let call = "POST http://epp-cluster/envoy.service.ext_proc.v3.ExternalProcessor/Process";

        for (peer, expected) in [
            ("127.0.0.1", ""),
            ("10.0.0.1", ""),
            ("10.0.0.2", "stranger"),
        ] {
            assert_eq!(verdict(&check, &request(peer, call, "", "")), expected);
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
