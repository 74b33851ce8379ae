//! The responses that the gateway writes itself: health, models, its cluster's load, the results of
//! administration, and refusals.

pub(crate) mod administration;
pub(crate) mod cluster;
mod models;

use bytes::Bytes;
use common_openai::{RefusalResponse, Refused};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use pool_monitor::GATEWAYS_HEADER;
use serde_json::Value;

use crate::access_log::AccessLine;
use crate::gateway::Gateway;
use crate::respond::body::ResponseBody;

impl Gateway {
    pub(crate) fn health(&self) -> Response<Bytes> {
        if !(self.ready)() {
            return unhealthy(
                "starting or stopping: /readyz on the port for operators says what is awaited\n",
            );
        }
        let Some(chain) = self.engines.chain_from_engine() else {
            return unhealthy("no engine answers\n");
        };

        let mut response = typed("ok\n".into(), "text/plain");
        if let Ok(chain) = HeaderValue::from_bytes(chain.to_string().as_bytes()) {
            response.headers_mut().insert(GATEWAYS_HEADER, chain);
        }
        response
    }
}

pub(crate) fn refusal(refused: &Refused, path: &str) -> Response<Bytes> {
    let immediate = RefusalResponse::new(refused, path);

    let mut response = Response::new(immediate.body.into());
    *response.status_mut() =
        StatusCode::from_u16(immediate.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    for (name, value) in immediate.headers {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Completes one of the gateway's own responses, and its access log line.
pub(crate) fn finish(
    mut response: Response<Bytes>,
    mut line: AccessLine,
) -> Response<ResponseBody> {
    line.answered(response.status(), response.headers_mut());
    line.bytes = response.body().len() as u64;
    response.map(|body| ResponseBody::Own(Full::new(body)))
}

fn unhealthy(reason: &'static str) -> Response<Bytes> {
    let mut response = typed(reason.into(), "text/plain");
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;

    // An empty chain still tells the caller that this endpoint is a gateway.
    let no_chain = HeaderValue::from_static("");
    response.headers_mut().insert(GATEWAYS_HEADER, no_chain);
    response
}

fn json(value: &Value) -> Response<Bytes> {
    typed(value.to_string().into(), "application/json")
}

fn typed(body: Bytes, content_type: &'static str) -> Response<Bytes> {
    let mut response = Response::new(body);
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
