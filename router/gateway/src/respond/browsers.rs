//! CORS and redirects. The gateway's own responses allow the origins that the engines allow. An engine's
//! redirect to itself is rewritten to point at the gateway.

use std::time::Duration;

use bytes::Bytes;
use common_engine::BaseUrl;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, LOCATION, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::Full;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::gateway::Gateway;

/// The headers by which a response allows an origin (CORS).
const ALLOWING: [HeaderName; 3] = [
    ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_ALLOW_CREDENTIALS,
    ACCESS_CONTROL_EXPOSE_HEADERS,
];

const ORIGINS_MAX: usize = 1024;
/// The longest origin, and the longest header that allows one.
const VALUE_BYTES_MAX: usize = 512;
const TTL: Duration = Duration::from_secs(10);
/// How long one of the gateway's own answers waits for an engine's policy.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Refusals need no key, so strangers can cause these requests.
const ASKED_AT_ONCE: usize = 2;

/// The values of [`ALLOWING`].
type Policy = [Option<HeaderValue>; 3];

/// What engines have answered to each origin, and when.
pub(crate) struct CorsPolicyCache {
    policies: Cache<Vec<u8>, (Instant, Policy)>,
    asking: Semaphore,
}

impl Default for CorsPolicyCache {
    fn default() -> Self {
        Self {
            policies: Cache::new(ORIGINS_MAX),
            asking: Semaphore::new(ASKED_AT_ONCE),
        }
    }
}

impl CorsPolicyCache {
    pub(crate) fn of(request: &HeaderMap) -> Option<HeaderValue> {
        let origin = request.get(ORIGIN);
        origin
            .filter(|origin| origin.len() <= VALUE_BYTES_MAX)
            .cloned()
    }

    /// Learns from an answer that passes, for the time when no engine can be asked. Errors of
    /// engines often lack the headers.
    pub(crate) fn learn_from(&self, origin: &HeaderValue, answer: &HeaderMap) {
        if answer.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
            self.keep(origin, answer);
        }
    }

    fn keep(&self, origin: &HeaderValue, answer: &HeaderMap) {
        // Each value is copied, because it would keep the connection's read buffer alive.
        let policy = ALLOWING.map(|name| {
            let value = answer
                .get(name)
                .filter(|value| value.len() <= VALUE_BYTES_MAX);
            HeaderValue::from_bytes(value?.as_bytes()).ok()
        });
        self.policies
            .insert(origin.as_bytes().to_vec(), (Instant::now(), policy));
    }

    fn is_fresh(&self, origin: &HeaderValue) -> bool {
        let known = self.policies.get(origin.as_bytes());
        known.is_some_and(|(learnt_at, _)| learnt_at.elapsed() < TTL)
    }
}

impl Gateway {
    /// Adds to one of the gateway's own answers what an engine would allow `origin`.
    pub(crate) async fn allow_origin(&self, origin: &HeaderValue, answer: &mut HeaderMap) {
        if !self.origins.is_fresh(origin) {
            // The last policy stays while no engine answers.
            let _ = timeout(ASK_TIMEOUT, self.ask_policy(origin)).await;
        }

        if let Some((_, policy)) = self.origins.policies.get(origin.as_bytes()) {
            for (name, value) in ALLOWING.into_iter().zip(policy) {
                if let Some(value) = value {
                    answer.insert(name, value);
                }
            }
        }
        answer.append(VARY, HeaderValue::from_static("origin"));
    }

    /// Learns from the healthiest engine what it allows `origin`.
    async fn ask_policy(&self, origin: &HeaderValue) {
        let _permit = self.origins.asking.acquire().await;
        // Another request may have asked while this one waited.
        if self.origins.is_fresh(origin) {
            return;
        }

        let snapshot = self.engines.current();
        let answering = snapshot.engines.iter().filter(|engine| engine.answers());
        let Some(engine) = answering.min_by_key(|engine| engine.health_tier()) else {
            return;
        };
        let upstream = self.upstreams.of(engine);

        // An engine that wants another key still answers a preflight request.
        for method in [Method::GET, Method::OPTIONS] {
            let request = || self.policy_request(&method, origin);
            let Ok(answer) = upstream.send(request, async { true }, &self.settings).await else {
                return;
            };

            if answer.response.status() != StatusCode::UNAUTHORIZED || method == Method::OPTIONS {
                self.origins.keep(origin, answer.response.headers());
                return;
            }
        }
    }

    fn policy_request(&self, method: &Method, origin: &HeaderValue) -> Request<Full<Bytes>> {
        let mut request = Request::default();
        *request.uri_mut() = Uri::from_static("/v1/models");
        request.method_mut().clone_from(method);

        let headers = request.headers_mut();
        headers.insert(ORIGIN, origin.clone());
        headers.insert(
            ACCESS_CONTROL_REQUEST_METHOD,
            HeaderValue::from_static("GET"),
        );
        if let Some(key) = self.keys.engines.header() {
            headers.insert(AUTHORIZATION, key);
        }
        request
    }
}

/// Makes a `Location` at `engine` a path of the gateway. Other hosts' URLs stay.
pub(crate) fn relocate(answer: &mut HeaderMap, engine: &BaseUrl, prefix: &str) {
    let location = answer.get(LOCATION).and_then(|value| value.to_str().ok());
    let Some(path) = location.and_then(|location| path_at(engine, location)) else {
        return;
    };

    let path = match path.strip_prefix(&engine.path_prefix) {
        Some(rest) if rest.is_empty() || rest.starts_with(['/', '?']) => rest,
        _ => path,
    };

    // With a second slash, browsers would read the path as a host.
    let path = path.trim_start_matches(['/', '\\']);
    if let Ok(location) = HeaderValue::from_bytes(format!("{prefix}/{path}").as_bytes()) {
        answer.insert(LOCATION, location);
    }
}

/// The path of `location`, if that is an absolute path or a URL of `engine`.
fn path_at<'a>(engine: &BaseUrl, location: &'a str) -> Option<&'a str> {
    let mut schemes = ["http://", "https://", "//"].into_iter();
    let Some(rest) = schemes.find_map(|scheme| location.strip_prefix(scheme)) else {
        return location.starts_with('/').then_some(location);
    };
    let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));

    // Behind a proxy for TLS, an engine does not know its scheme.
    let bare = |host| str::trim_end_matches(host, ":80").trim_end_matches(":443");
    bare(host)
        .eq_ignore_ascii_case(bare(engine.authority.as_str()))
        .then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_header_is_rewritten_only_if_it_points_at_the_engine() {
        let engine = BaseUrl {
            scheme: http::uri::Scheme::HTTPS,
            authority: "gpu.example:443".parse().unwrap(),
            path_prefix: "/a".to_owned(),
        };

        for (location, prefix, expected) in [
            ("http://GPU.example/a/v1/x?y=//z#f", "", "/v1/x?y=//z#f"),
            ("https://gpu.example:443/a/v1/x", "/llm", "/llm/v1/x"),
            ("/a/v1/x", "/llm", "/llm/v1/x"),
            ("/ab", "", "/ab"),
            ("https://gpu.example", "", "/"),
            ("https://gpu.example/a//other.example", "", "/other.example"),
            ("content", "/llm", "content"),
            (
                "https://gpu.example:9000/a/x",
                "",
                "https://gpu.example:9000/a/x",
            ),
            (
                "https://storage.example/a/x",
                "",
                "https://storage.example/a/x",
            ),
        ] {
            let mut answer = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static(location))]);

            relocate(&mut answer, &engine, prefix);
            assert_eq!(Vec::from_iter(answer.values()), [expected]);
        }
    }
}
