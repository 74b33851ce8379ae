//! Refuses changes of the pool that do not come from an operator.

use axum::http::StatusCode;
use common_server::access::{Caller, check_operator};
use ipnet::IpNet;
use serde::Deserialize;

pub(crate) type HttpError = (StatusCode, String);

/// The body or query with which an operator names an endpoint.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PoolEdit {
    pub(crate) endpoint: String,
    /// Limits a drain to the picker that is asked.
    #[serde(default)]
    pub(crate) this_picker: bool,
}

pub(crate) fn authorize(caller: &Caller, operators: &[IpNet]) -> Result<(), HttpError> {
    check_operator(caller, operators)
        .map_err(|denied| (StatusCode::FORBIDDEN, format!("{denied}\n")))
}
