//! Who may change the pool. Only operators may, because an added endpoint receives prompts.

use std::net::{IpAddr, SocketAddr};

use axum::http::StatusCode;
use common_server::audit::Caller;
use ipnet::IpNet;

pub(crate) type HttpError = (StatusCode, String);

/// Admits administrators, callers on this machine, and callers in the `operators`' networks.
pub(crate) fn authorize(caller: &Caller, operators: &[IpNet]) -> Result<(), HttpError> {
    if caller.is_administrator() || caller.is_local() {
        return Ok(());
    }
    check_operator(caller.address(), operators)
}

fn check_operator(client: Option<SocketAddr>, operators: &[IpNet]) -> Result<(), HttpError> {
    let ip = client.map(|client| client.ip().to_canonical());
    let is_operator = |ip: IpAddr| operators.iter().any(|network| network.contains(&ip));
    if ip.is_some_and(is_operator) {
        return Ok(());
    }

    let from = ip.map_or_else(|| "here".to_owned(), |ip| ip.to_string());
    let reason = format!(
        "the pool is not changed from {from}: ask at localhost on its own machine, or list the \
         network in epp.operator_networks\n"
    );
    Err((StatusCode::FORBIDDEN, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_operators_change_the_pool() {
        let operators = ["10.0.0.0/8".parse().unwrap()];
        let may = |client: &str| check_operator(Some(client.parse().unwrap()), &operators).is_ok();
        assert!(may("10.0.0.1:1") && may("[::ffff:10.1.2.3]:1"));
        assert!(!may("192.168.0.1:1") && !may("127.0.0.1:1"));
        let (status, reason) = check_operator(None, &operators).unwrap_err();
        assert!(status == StatusCode::FORBIDDEN && reason.contains("epp.operator_networks"));
    }
}
