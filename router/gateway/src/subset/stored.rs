//! Which engine keeps which object: a response, a video, a file, a batch. Only that engine can
//! continue, return or cancel it.

use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKey;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use memchr::memmem::{find, find_iter};
use quick_cache::sync::Cache;
use router_monitor::{Engine, EngineId};
use router_openai::{names_model, parse_body};
use serde::Deserialize;

use crate::gateway::Gateway;
use crate::send::request::EngineRequest;

/// The cache's capacity. For an id that is not cached, all engines are asked.
const OBJECTS_MAX: usize = 100_000;

const ID_BYTES_MAX: usize = 256;

/// The id is in the first bytes of an answer.
const HEAD_BYTES: usize = 4 << 10;

/// How long engines may take to say whether they have an object.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a path, the field by which its body refers to an object, and where engines have that.
const REFERENCES: [(&str, &str, &str); 2] = [
    ("/responses", "\"previous_response_id\"", "/v1/responses"),
    ("/batches", "\"input_file_id\"", "/v1/files"),
];

#[derive(Deserialize)]
struct Reference {
    #[serde(rename = "previous_response_id", alias = "input_file_id")]
    id: Option<String>,
}

pub(crate) struct StoredObjects {
    engines: Cache<String, EngineId>,
}

/// Looks for the id in an answer that passes.
pub(crate) struct IdTap {
    objects: Arc<StoredObjects>,
    head: Vec<u8>,
}

impl Default for StoredObjects {
    fn default() -> Self {
        Self {
            engines: Cache::new(OBJECTS_MAX),
        }
    }
}

impl StoredObjects {
    /// `None` unless such a request may create an object.
    pub(crate) fn tap(self: &Arc<Self>, method: &Method, path: &str) -> Option<IdTap> {
        let creates = ["/responses", "/generations"]
            .iter()
            .any(|end| path.ends_with(end))
            || (path.starts_with("/v1/") && !names_model(path));
        (creates && method == Method::POST).then(|| IdTap {
            objects: Arc::clone(self),
            head: Vec::new(),
        })
    }
}

impl IdTap {
    /// Returns whether the tap needs more data.
    pub(crate) fn feed(&mut self, data: &[u8], engine: EngineId) -> bool {
        let room = HEAD_BYTES - self.head.len();
        self.head.extend_from_slice(&data[..data.len().min(room)]);
        let id = first_id(&self.head);
        if let Some(id) = id {
            self.objects.engines.insert(id.to_owned(), engine);
        }
        id.is_none() && self.head.len() < HEAD_BYTES
    }
}

impl Gateway {
    /// The engine that has the object which the request's path or body names.
    pub(crate) async fn holder(&self, request: &EngineRequest) -> Option<EngineId> {
        let path = request.path.path();
        if request.method == Method::OPTIONS {
            // A preflight request needs no key, and must not reach every engine.
            return None;
        }
        if let Some((id, end)) = id_in(path) {
            // What is posted to may be a route, such as `count_tokens`.
            let may_be_route =
                request.method == Method::POST && (end == path.len() || names_model(path));
            // Of an image, engines serve only `ID/content`.
            let has_part = request.method == Method::GET && end < path.len();
            let paths = [(&path[..end], !may_be_route), (path, has_part)];
            let paths = paths
                .into_iter()
                .filter_map(|(path, is_asked)| is_asked.then_some(path));
            return self.find(id, paths, request).await;
        }
        let (_, field, home) = *REFERENCES.iter().find(|(end, ..)| path.ends_with(end))?;
        let id = parse_body(&request.body, move |body| referred_to(body, field)).await?;
        self.find(&id, [format!("{home}/{id}").as_str()].into_iter(), request)
            .await
    }

    /// Asks the engines for `paths` if the object was made before this process, or through another
    /// gateway.
    async fn find(
        &self,
        id: &str,
        paths: impl Iterator<Item = &str>,
        request: &EngineRequest,
    ) -> Option<EngineId> {
        let roster = self.engines.current();
        let known = self.stored.engines.get(id).and_then(|id| roster.get(id));
        // The engine may have left the pool since.
        if let Some(known) = known.filter(|known| known.takes_requests()) {
            return Some(known.id);
        }
        let key = request.headers.get(AUTHORIZATION).cloned();
        let key = key.map_or(EngineKey::None, EngineKey::Header);
        let paths: Vec<_> = paths.collect();
        // Peers are asked only for what no engine here has.
        for engines in [&roster.engines, &roster.peers] {
            for path in &paths {
                let search = |engine: &Arc<Engine>| {
                    let client = match engine.peer() {
                        Some(peer) if self.has_other_key(peer) => engine.client().clone(),
                        _ => engine.client().with_key(key.clone()),
                    };
                    let is_asked = request.reach.allows(engine) && !engine.is_lost();
                    let asked = is_asked.then(|| (engine.id, client.with_long_answers()));
                    // A peer waits for its own engines.
                    let within = SEARCH_TIMEOUT * (1 + u32::from(engine.peer().is_some()));
                    async move {
                        let (engine, client) = asked?;
                        let answer = client.get(path, within).await.ok()?;
                        (answer.status == StatusCode::OK).then_some(engine)
                    }
                };
                let mut searches: FuturesUnordered<_> = engines.iter().map(search).collect();
                while let Some(found) = searches.next().await {
                    if let Some(engine) = found {
                        self.stored.engines.insert(id.to_owned(), engine);
                        return Some(engine);
                    }
                }
            }
        }
        None
    }
}

/// An id becomes a path and a key of the cache, so it has a form and a length. A word of letters
/// alone is taken for a route.
fn is_id(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    let is_word = text.bytes().all(|byte| byte.is_ascii_alphabetic());
    !is_word && text.len() <= ID_BYTES_MAX && text.bytes().all(is_plain)
}

/// The first id below `/v1/COLLECTION`, and where it ends in the path.
fn id_in(path: &str) -> Option<(&str, usize)> {
    let (collection, rest) = path.strip_prefix("/v1/")?.split_once('/')?;
    let mut end = path.len() - rest.len() - 1;
    let mut segments = rest.split('/').filter(|_| collection != "models");
    segments.find_map(|segment| {
        end += 1 + segment.len();
        is_id(segment).then_some((segment, end))
    })
}

/// `field` has its quotes.
fn referred_to(body: &[u8], field: &str) -> Option<String> {
    find(body, field.as_bytes())?;
    let reference: Reference = serde_json::from_slice(body).ok()?;
    reference.id.filter(|id| is_id(id))
}

/// The first complete value of a field `id`.
fn first_id(json: &[u8]) -> Option<&str> {
    let name = b"\"id\"";
    find_iter(json, name).find_map(|at| {
        let value = json[at + name.len()..]
            .trim_ascii_start()
            .strip_prefix(b":")?;
        let id = <&str>::deserialize(&mut serde_json::Deserializer::from_slice(value));
        id.ok().filter(|id| is_id(id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_found_wherever_the_answer_is_cut() {
        let engine = Engine::at("10.0.0.1:8000".parse().unwrap()).id;
        let answer = br#"event: response.created
data: {"response":{"previous_response_id":"resp_0","id" : "resp_12ab","object":"response"}}"#;
        for piece in [1, 7, 1_000] {
            let objects = Arc::new(StoredObjects::default());
            let mut tap = objects.tap(&Method::POST, "/v1/responses").unwrap();
            let pieces = answer
                .chunks(piece)
                .take_while(|piece| tap.feed(piece, engine));
            assert!(pieces.count() < answer.len());
            assert_eq!(objects.engines.get("resp_12ab"), Some(engine));
            assert!(objects.tap(&Method::POST, "/v1/chat/completions").is_none());
        }
    }

    #[test]
    fn a_path_names_an_object_or_a_route() {
        assert_eq!(id_in("/v1/videos/7f-a/content"), Some(("7f-a", 15)));
        assert_eq!(id_in("/v1/messages/batches/b_1"), Some(("b_1", 24)));
        for path in [
            "/v1/chat/completions",
            "/v1/videos/",
            "/v1/models/q3/infer",
            "/v2/a/b1",
        ] {
            assert_eq!(id_in(path), None, "{path}");
        }
    }

    #[test]
    fn only_a_plain_id_in_its_field_is_a_reference() {
        let of = |id: &str| {
            let body =
                format!(r#"{{"input":"\"previous_response_id\"","previous_response_id":{id}}}"#);
            referred_to(body.as_bytes(), REFERENCES[0].1)
        };
        assert_eq!(of(r#""resp_1""#).as_deref(), Some("resp_1"));
        for id in [
            "null",
            r#""../../flush_cache""#,
            &format!(r#""{}""#, "1".repeat(257)),
        ] {
            assert_eq!(of(id), None, "{id}");
        }
    }
}
