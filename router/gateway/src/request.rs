//! A client's request, as engines get it.

use std::time::Duration;

use bytes::Bytes;
use common_openai::Headers;
use http::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING,
    UPGRADE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use http_body_util::Full;
use pool_monitor::AllowedClusters;
use router_decision::{
    BodyHash, KnownClient, PREFILL_HEADER, RANK_HEADERS, RouteRequest, SOURCE_HEADER, Subset,
    reads_header,
};
use tokio::time::Instant;

use crate::early_head::EarlyResponseHeadSlot;

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// These headers name the engines that supply the prompt's KV cache.
const KV_SOURCE_HEADERS: [&str; 2] = [PREFILL_HEADER, SOURCE_HEADER];

pub(crate) struct EngineRequest {
    pub(crate) method: Method,
    pub(crate) path: PathAndQuery,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// `None` without a body.
    pub(crate) body_hash: Option<BodyHash>,
    pub(crate) client: Option<KnownClient>,
    pub(crate) clusters: AllowedClusters,
    /// The models that its key allows, as peers are told. `None`: all.
    pub(crate) models: Option<String>,
    /// The value of `ISOLATION_HEADER` for peers. `None` if this one has not isolated the request.
    pub(crate) isolation: Option<&'static str>,
    /// A refusal of this request may have all engines list their models.
    pub(crate) may_list_models: bool,
    /// Set if it has waited for its model to start, before its decision.
    pub(crate) awaited_model_since: Option<Instant>,
    pub(crate) early_head: EarlyResponseHeadSlot,
}

/// What a decision changes in a request.
pub(crate) struct RequestEdits {
    pub(crate) body: Option<Bytes>,
    pub(crate) set_headers: Vec<(&'static str, String)>,
    pub(crate) remove_headers: Vec<&'static str>,
}

impl RequestEdits {
    pub(crate) fn header(&self, wanted: &str) -> Option<&str> {
        let (_, value) = self.set_headers.iter().find(|(name, _)| *name == wanted)?;
        Some(value)
    }

    /// The request stops naming a prefill engine or a P2P source in its headers.
    pub(crate) fn remove_kv_sources(&mut self) {
        self.set_headers
            .retain(|(name, _)| !KV_SOURCE_HEADERS.contains(name));
    }
}

impl EngineRequest {
    pub(crate) fn new(
        head: Parts,
        path: &PathAndQuery,
        body: Bytes,
        early_head: EarlyResponseHeadSlot,
    ) -> Self {
        let mut headers = head.headers;
        clean_request_headers(&mut headers);
        Self {
            method: head.method,
            path: path.clone(),
            headers,
            body,
            body_hash: None,
            client: None,
            clusters: AllowedClusters::default(),
            models: None,
            isolation: None,
            may_list_models: true,
            awaited_model_since: None,
            early_head,
        }
    }

    pub(crate) fn id(&self) -> &str {
        let id = self.headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
        id.unwrap_or_default()
    }

    pub(crate) fn for_decision(&self, subset: Subset, timeout: Duration) -> RouteRequest {
        let now = Instant::now();
        RouteRequest {
            request_id: self.id().to_owned(),
            path: self.path.path().to_owned(),
            headers: self.deciding_headers(),
            body: (!self.body.is_empty()).then(|| self.body.clone()),
            tokens: None,
            subset,
            client: self.client.clone().map(|client| KnownClient {
                has_awaited_model: self.awaited_model_since.is_some(),
                ..client
            }),
            arrived: self.awaited_model_since.unwrap_or(now),
            deadline: now + timeout,
        }
    }

    /// The headers that a decision reads. The others are not copied for it.
    pub(crate) fn deciding_headers(&self) -> Headers {
        Headers::new(
            self.headers
                .iter()
                .filter(|(name, _)| reads_header(name.as_str()))
                .map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec())),
        )
    }

    /// The request with the decision's changes applied.
    pub(crate) fn build(
        &self,
        changes: &RequestEdits,
        names_kv_sources: bool,
        names_rank: bool,
    ) -> Request<Full<Bytes>> {
        let body = changes.body.as_ref().unwrap_or(&self.body);
        let mut request = Request::new(Full::new(body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from(self.path.clone());

        let headers = request.headers_mut();
        headers.clone_from(&self.headers);
        for name in &changes.remove_headers {
            headers.remove(*name);
        }

        for (name, value) in &changes.set_headers {
            let is_left_out = (!names_rank && RANK_HEADERS.contains(name))
                || (!names_kv_sources && KV_SOURCE_HEADERS.contains(name));
            if is_left_out {
                continue;
            }
            if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        request
    }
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
    fn added_header_value_may_be_non_ascii() {
        let changes = RequestEdits {
            body: None,
            set_headers: vec![("x-model", "模型-größe".to_owned())],
            remove_headers: Vec::new(),
        };
        let (head, ()) = Request::new(()).into_parts();
        let path = PathAndQuery::from_static("/");
        let request =
            EngineRequest::new(head, &path, Bytes::new(), EarlyResponseHeadSlot::default());

        let built = request.build(&changes, true, true);
        assert_eq!(
            built.headers()["x-model"].as_bytes(),
            "模型-größe".as_bytes()
        );
    }

    #[test]
    fn retry_keeps_the_priority_and_drops_rank_and_prefill_headers() {
        let names = [
            RANK_HEADERS[0],
            RANK_HEADERS[1],
            PREFILL_HEADER,
            "x-vllm-priority",
        ];
        let changes = RequestEdits {
            body: None,
            set_headers: names.map(|name| (name, "1".to_owned())).into(),
            remove_headers: Vec::new(),
        };
        let (head, ()) = Request::new(()).into_parts();
        let path = PathAndQuery::from_static("/");
        let request =
            EngineRequest::new(head, &path, Bytes::new(), EarlyResponseHeadSlot::default());

        for (is_first, names_rank, from) in [(true, true, 0), (true, false, 2), (false, false, 3)] {
            let built = request.build(&changes, is_first, names_rank);
            assert_eq!(Vec::from_iter(built.headers().keys()), names[from..]);
        }
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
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
