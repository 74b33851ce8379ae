//! Refuses changes of the pool that do not come from an operator.

use axum::http::StatusCode;
use common_server::access::check_operator;
use common_server::audit::Caller;
use ipnet::IpNet;

pub(crate) type HttpError = (StatusCode, String);

pub(crate) fn authorize(caller: &Caller, operators: &[IpNet]) -> Result<(), HttpError> {
    check_operator(caller, operators)
        .map_err(|denied| (StatusCode::FORBIDDEN, format!("{denied}\n")))
}
