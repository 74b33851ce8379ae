//! Sends a request to the first choice, and to other engines if that one fails.
//!
//! | what happens | then |
//! |---|---|
//! | the connection is refused | the next engine |
//! | it ends without an answer | the next engine, each once, [`REACHED_MAX`] in all |
//! | 429 or 503 | the same; the last such answer passes |
//! | silence | no retry: the engine may still compute |
//!
//! Engines that have failed lately come after all others.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING,
    UPGRADE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::Full;
use router_decision::{Refused, RefusedKind, Routed, Subset};

use crate::engine::{EngineAnswer, EngineError};
use crate::gateway::Gateway;

/// The most engines that one request reaches. A request that crashes engines must not reach all of
/// them.
const REACHED_MAX: usize = 3;

pub(crate) struct EngineRequest {
    pub(crate) method: Method,
    pub(crate) path: PathAndQuery,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl EngineRequest {
    pub(crate) fn new(head: Parts, path: &PathAndQuery, body: Bytes) -> Self {
        let mut headers = head.headers;
        clean_request_headers(&mut headers);
        Self {
            method: head.method,
            path: path.clone(),
            headers,
            body,
        }
    }

    /// The request with the decision's changes applied.
    fn build(&self, routed: &Routed, is_first_choice: bool) -> Request<Full<Bytes>> {
        let body = routed.body.as_ref().unwrap_or(&self.body);
        let mut request = Request::new(Full::new(body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from(self.path.clone());
        let headers = request.headers_mut();
        headers.clone_from(&self.headers);
        for name in &routed.remove_headers {
            headers.remove(*name);
        }
        // The rank and the prefill endpoint apply only to the first choice.
        let set = routed.set_headers.iter().filter(|_| is_first_choice);
        for (name, value) in set {
            if let Ok(value) = HeaderValue::from_str(value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        request
    }
}

impl Gateway {
    /// Decides and sends. Decides once more if all chosen engines fail, because the first decision
    /// may have left out others.
    pub(crate) async fn send(
        &self,
        request: &EngineRequest,
        subset: Subset,
    ) -> Result<(EngineAnswer, Routed), Refused> {
        let mut reached = Vec::new();
        let routed = self.decide(request, subset.clone()).await?;
        match self.first_answer(request, &routed, &mut reached).await {
            Err(refused) if is_engine_failure(&refused) && reached.len() < REACHED_MAX => {
                drop(routed)
            }
            answer => return Ok((answer?, routed)),
        }
        let routed = self.decide(request, subset).await?;
        let answer = self.first_answer(request, &routed, &mut reached).await?;
        Ok((answer, routed))
    }

    /// The first response that is not 429 or 503, or else the last of those. `reached` lists the
    /// engines that have received the request.
    async fn first_answer(
        &self,
        request: &EngineRequest,
        routed: &Routed,
        reached: &mut Vec<SocketAddr>,
    ) -> Result<EngineAnswer, Refused> {
        let mut busy = None;
        let endpoints = routed.endpoints.iter().filter(|at| !reached.contains(at));
        let mut endpoints: VecDeque<_> = endpoints.map(|address| (*address, false)).collect();
        while let Some((address, was_deferred)) = endpoints.pop_front() {
            let engine = self.engines.get(address);
            if !was_deferred && !engine.availability.admits() {
                endpoints.push_back((address, true));
                continue;
            }
            let is_first = address == routed.endpoints[0];
            self.stats.sent_elsewhere.add(u64::from(!is_first));
            let build = || request.build(routed, is_first);
            match engine.send(build, &self.settings).await {
                Ok(answer) if is_busy(&answer) => busy = Some(answer),
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(tracing::field::display);
                    tracing::warn!(engine = %address, %error, cause, "no answer");
                    match error {
                        EngineError::Connect(_) => continue,
                        EngineError::Ended(_) => {}
                        EngineError::Silent(limit) => return Err(silent(limit)),
                        _ => return Err(no_answer()),
                    }
                }
            }
            reached.push(address);
            if reached.len() >= REACHED_MAX {
                break;
            }
        }
        if reached.is_empty() {
            let message = "no engine can be reached";
            return Err(Refused::new(RefusedKind::NoEndpoint, message));
        }
        busy.ok_or_else(no_answer)
    }
}

fn is_engine_failure(refused: &Refused) -> bool {
    let kinds = [RefusedKind::NoEndpoint, RefusedKind::EngineFailed];
    kinds.contains(&refused.kind)
}

fn is_busy(answer: &EngineAnswer) -> bool {
    let status = answer.response.status();
    status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::SERVICE_UNAVAILABLE
}

fn silent(limit: Duration) -> Refused {
    let message = format!("the engine has sent nothing for {limit:?} (`gateway.silence_timeout`)");
    Refused::new(RefusedKind::EngineSilent, message)
}

fn no_answer() -> Refused {
    let message = "the engine ended the request without an answer";
    Refused::new(RefusedKind::EngineFailed, message)
}

const HOP_BY_HOP: [HeaderName; 7] = [
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHORIZATION,
];

/// Removes the hop-by-hop headers, including those that `Connection` names.
pub(crate) fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    let names_headers = |value: &&HeaderValue| *value != "keep-alive" && *value != "close";
    let connection: Vec<_> = headers
        .get_all(CONNECTION)
        .iter()
        .filter(names_headers)
        .cloned()
        .collect();
    for value in connection {
        for name in value.to_str().unwrap_or_default().split(',') {
            headers.remove(name.trim());
        }
    }
    headers.remove(CONNECTION);
    for name in &HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Also removes the framing of the body, which is buffered and gets its own length.
fn clean_request_headers(headers: &mut HeaderMap) {
    remove_hop_by_hop_headers(headers);
    headers.remove(CONTENT_LENGTH);
    headers.remove(EXPECT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_one_connection_end_and_others_pass() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "keep-alive, X-Hop"),
            ("connection", "x-other"),
            ("x-hop", "1"),
            ("x-other", "1"),
            ("te", "trailers"),
            ("keep-alive", "timeout=5"),
            ("transfer-encoding", "chunked"),
            ("traceparent", "00-1"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        clean_request_headers(&mut headers);
        let left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        assert_eq!(left, ["traceparent"]);
    }
}
