//! Who may change a pool. Only operators may, even where ports are otherwise open, because an added
//! endpoint receives prompts and a drained one receives none.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::Request;
use ipnet::IpNet;

use super::{Caller, Denied};

/// The gRPC calls of a port that change a pool, and the networks that may make them.
#[derive(Clone)]
pub struct OperatorOnlyCalls {
    pub paths: &'static [&'static str],
    pub networks: Arc<[IpNet]>,
}

impl OperatorOnlyCalls {
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Denied> {
        if !self.paths.contains(&request.uri().path()) {
            return Ok(());
        }
        check_operator(&Caller::of(request.extensions()), &self.networks)
    }
}

/// Admits administrators, callers on this machine, and callers in the operators' `networks`.
pub fn check_operator(caller: &Caller, networks: &[IpNet]) -> Result<(), Denied> {
    if caller.is_administrator() || caller.is_local() {
        return Ok(());
    }

    let ip = caller.address().map(|address| address.ip().to_canonical());
    let is_operator = |ip: IpAddr| networks.iter().any(|network| network.contains(&ip));
    if ip.is_some_and(is_operator) {
        return Ok(());
    }

    let from = ip.map_or_else(|| "here".to_owned(), |ip| ip.to_string());
    Err(Denied::NotOperator { from })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listener::ConnectionPeerIdentity;

    #[test]
    fn operator_calls_require_operator_network_or_loopback() {
        let calls = OperatorOnlyCalls {
            paths: &["/change"],
            networks: Arc::new(["10.0.0.0/8".parse().unwrap()]),
        };
        let check = |path: &str, client: &str| {
            let client = ConnectionPeerIdentity::new(client.parse().ok());
            let request = Request::post(path).extension(client).body(()).unwrap();
            calls.check(&request)
        };

        for client in ["10.0.0.1:1", "[::ffff:10.1.2.3]:1", "127.0.0.1:1"] {
            assert!(check("/change", client).is_ok(), "{client}");
        }
        for client in ["192.168.0.1:1", "unknown"] {
            let reason = check("/change", client).unwrap_err().to_string();
            assert!(reason.contains("epp.operator_networks"), "{reason}");
            assert!(check("/other", client).is_ok(), "{client}");
        }
    }
}
