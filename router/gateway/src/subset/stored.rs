//! Which engine keeps which object: a response, a video, a file, a batch. Only that engine can
//! continue, return or cancel it.
//!
//! The gateway knows the ids that have passed through it, and asks the other gateways of its pool for
//! any other id. Only an object that no gateway knows, because all have restarted since, is looked for at
//! its conversation's engines and then by a [search](super::search) of the fleet.

use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use common_openai::{Refused, names_model, parse_body};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method};
use memchr::memmem::{find, find_iter};
use pool_monitor::{Engine, EngineId, PoolSnapshot};
use quick_cache::sync::Cache;
use router_decision::{OtherPickerQueryClient, names_conversation};
use serde::Deserialize;
use tokio::time::Instant;

use super::search::{ObjectLocation, StoredObjectQuery};
use crate::admit::loops::VIA_HEADER;
use crate::gateway::Gateway;
use crate::request::EngineRequest;

/// The number of objects, and of conversations, whose engines are remembered.
const OBJECTS_MAX: usize = 100_000;

/// A conversation may have several chains of responses, each at its own engine.
const CONVERSATION_ENGINES_MAX: usize = 4;

const MISSES_MAX: usize = 10_000;

/// Short, because an engine may store a response only when it has ended.
const MISS_TTL: Duration = Duration::from_secs(5);

const ID_BYTES_MAX: usize = 256;

/// The id is in the first bytes of an answer.
const HEAD_BYTES: usize = 4 << 10;

/// A route whose body may refer to an object.
struct ObjectReferenceField {
    path_end: &'static str,
    /// With its quotes.
    field: &'static str,
    /// The path below which engines have the object.
    collection: &'static str,
}

const REFERRING_ROUTES: [ObjectReferenceField; 2] = [
    ObjectReferenceField {
        path_end: "/responses",
        field: "\"previous_response_id\"",
        collection: "/v1/responses",
    },
    ObjectReferenceField {
        path_end: "/batches",
        field: "\"input_file_id\"",
        collection: "/v1/files",
    },
];

pub(crate) struct StoredObjectLocations {
    /// By the object's id.
    engines: Cache<String, EngineId>,
    /// The engines of each conversation's latest objects, newest first.
    conversations: Cache<u64, Vec<EngineId>>,
    /// When a search found nothing, by the hash of its query.
    misses: Cache<u64, Instant>,
    hasher: RandomState,
}

/// Looks for the id in an answer that passes.
pub(crate) struct ObjectIdScanner {
    objects: Arc<StoredObjectLocations>,
    conversation: Option<u64>,
    head: Vec<u8>,
}

impl Gateway {
    /// Where the object is that the request's path or body names.
    pub(crate) async fn locate_object(
        &self,
        request: &EngineRequest,
    ) -> Result<ObjectLocation, Refused> {
        let Some((id, paths)) = named_object(request).await else {
            return Ok(ObjectLocation::Unknown);
        };

        let snapshot = self.engines.current();
        if let Some(engine) = self.stored.known_engine(&id, &snapshot) {
            return Ok(ObjectLocation::At(engine));
        }

        // A route such as `count_tokens` must not wait for the other gateways. Ids have digits.
        if paths.is_empty() && !id.bytes().any(|byte| byte.is_ascii_digit()) {
            return Ok(ObjectLocation::Unknown);
        }

        // The futures are boxed because they are large, and few requests need them.
        if let Some(engine) = Box::pin(self.ask_other_gateways(&id, &snapshot)).await {
            return Ok(ObjectLocation::At(engine));
        }
        if paths.is_empty() {
            return Ok(ObjectLocation::Unknown);
        }

        let query = StoredObjectQuery {
            id,
            paths,
            key: request.headers.get(AUTHORIZATION).cloned(),
            clusters: request.clusters.clone(),
            is_poll: request.method == Method::GET,
            generation: self.engines.generation(),
            via: request.headers.get(VIA_HEADER).cloned(),
        };
        Box::pin(self.find_object(query, request, &snapshot)).await
    }

    async fn ask_other_gateways(&self, id: &str, snapshot: &PoolSnapshot) -> Option<EngineId> {
        let engine = self.decide.other_pickers()?.locate_object(id).await?;
        self.stored.engines.insert(id.to_owned(), engine);
        self.stored.known_engine(id, snapshot)
    }

    async fn find_object(
        &self,
        query: StoredObjectQuery,
        request: &EngineRequest,
        snapshot: &PoolSnapshot,
    ) -> Result<ObjectLocation, Refused> {
        let stored = &self.stored;
        let conversation = stored.conversation_of(&request.headers);

        let likely = stored.likely_engines(conversation, snapshot);
        let mut location = self.search_among(&likely, &query).await;

        if let ObjectLocation::At(_) = location {
            stored.remember(&query, location);
        } else if let Some(remembered) = stored.remembered(&query, snapshot) {
            location = remembered;
        } else {
            let tenant = request.client.as_ref().map(|client| client.tenant);
            let client = stored.hasher.hash_one((tenant, &query.key));
            location = self.searches.search(query, client).await?;
        }

        if let (Some(conversation), ObjectLocation::At(engine)) = (conversation, location) {
            stored.note_conversation(conversation, engine);
        }
        Ok(location)
    }
}

impl Default for StoredObjectLocations {
    fn default() -> Self {
        Self {
            engines: Cache::new(OBJECTS_MAX),
            conversations: Cache::new(OBJECTS_MAX),
            misses: Cache::new(MISSES_MAX),
            hasher: RandomState::new(),
        }
    }
}

impl StoredObjectLocations {
    /// Objects about which the other gateways can ask.
    pub(crate) fn shared_with(others: Option<&OtherPickerQueryClient>) -> Arc<Self> {
        let objects = Arc::new(Self::default());
        if let Some(others) = others {
            let objects = Arc::clone(&objects);
            others.answer_objects(move |id| objects.engines.get(id));
        }
        objects
    }

    /// `None` unless such a request may create an object.
    pub(crate) fn tap(
        self: &Arc<Self>,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<ObjectIdScanner> {
        let may_create = path.ends_with("/responses")
            || path.ends_with("/generations")
            || (path.starts_with("/v1/") && !names_model(path));
        if !may_create || method != Method::POST {
            return None;
        }

        Some(ObjectIdScanner {
            objects: Arc::clone(self),
            conversation: self.conversation_of(headers),
            head: Vec::new(),
        })
    }

    /// The result of a query, if no engine has to be asked for it.
    pub(super) fn remembered(
        &self,
        query: &StoredObjectQuery,
        snapshot: &PoolSnapshot,
    ) -> Option<ObjectLocation> {
        if let Some(engine) = self.known_engine(&query.id, snapshot) {
            return Some(ObjectLocation::At(engine));
        }

        let missed_at = self.misses.get(&self.hasher.hash_one(query))?;
        (missed_at.elapsed() < MISS_TTL).then_some(ObjectLocation::Nowhere)
    }

    pub(super) fn remember(&self, query: &StoredObjectQuery, location: ObjectLocation) {
        match location {
            ObjectLocation::At(engine) => self.engines.insert(query.id.clone(), engine),
            ObjectLocation::Nowhere => {
                let query = self.hasher.hash_one(query);
                self.misses.insert(query, Instant::now());
            }
            ObjectLocation::Unanswered | ObjectLocation::Unknown => {}
        }
    }

    fn known_engine(&self, id: &str, snapshot: &PoolSnapshot) -> Option<EngineId> {
        let engine = snapshot.get(self.engines.get(id)?)?;
        // The engine may have left the pool since.
        engine.takes_requests().then_some(engine.id)
    }

    /// A hash of the headers that name the request's conversation. It only says where to look first,
    /// so clients that share a name do no harm.
    fn conversation_of(&self, headers: &HeaderMap) -> Option<u64> {
        let mut hasher = None;
        for (name, value) in headers {
            if names_conversation(name.as_str()) {
                value.hash(hasher.get_or_insert_with(|| self.hasher.build_hasher()));
            }
        }
        Some(hasher?.finish())
    }

    fn likely_engines(
        &self,
        conversation: Option<u64>,
        snapshot: &PoolSnapshot,
    ) -> Vec<Arc<Engine>> {
        let ids = conversation.and_then(|conversation| self.conversations.get(&conversation));
        ids.into_iter()
            .flatten()
            .filter_map(|id| snapshot.get(id))
            .filter(|engine| engine.takes_requests())
            .map(Arc::clone)
            .collect()
    }

    fn note_conversation(&self, conversation: u64, engine: EngineId) {
        let mut engines = self.conversations.get(&conversation).unwrap_or_default();
        engines.retain(|known| *known != engine);
        engines.insert(0, engine);
        engines.truncate(CONVERSATION_ENGINES_MAX);
        self.conversations.insert(conversation, engines);
    }
}

impl ObjectIdScanner {
    /// Returns whether the tap needs more data.
    pub(crate) fn feed(&mut self, data: &[u8], engine: EngineId) -> bool {
        let kept_bytes = data.len().min(HEAD_BYTES - self.head.len());
        self.head.extend_from_slice(&data[..kept_bytes]);

        let Some(id) = first_id(&self.head) else {
            return self.head.len() < HEAD_BYTES;
        };

        self.objects.engines.insert(id.to_owned(), engine);
        if let Some(conversation) = self.conversation {
            self.objects.note_conversation(conversation, engine);
        }
        false
    }
}

/// The id that the request names, and the paths at which engines may be asked for it.
async fn named_object(request: &EngineRequest) -> Option<(String, Vec<String>)> {
    // A preflight request needs no key, and must not reach every engine.
    if request.method == Method::OPTIONS {
        return None;
    }

    let path = request.path.path();
    if let Some((id, id_end)) = id_in(path) {
        let is_last_segment = id_end == path.len();
        let mut paths = Vec::new();

        // What is posted to may be a route, such as `count_tokens`.
        let may_be_route = request.method == Method::POST && (is_last_segment || names_model(path));
        if !may_be_route {
            paths.push(path[..id_end].to_owned());
        }
        // Of an image, engines serve only `ID/content`.
        if request.method == Method::GET && !is_last_segment {
            paths.push(path.to_owned());
        }
        return Some((id.to_owned(), paths));
    }

    let mut routes = REFERRING_ROUTES.iter();
    let route = routes.find(|route| path.ends_with(route.path_end))?;
    let field = route.field;
    let id = parse_body(&request.body, move |body| referred_to(body, field)).await?;

    let path = format!("{}/{id}", route.collection);
    Some((id, vec![path]))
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
    if collection == "models" {
        return None;
    }

    let mut start = path.len() - rest.len();
    for segment in rest.split('/') {
        let end = start + segment.len();
        if is_id(segment) {
            return Some((segment, end));
        }
        start = end + 1;
    }
    None
}

/// The id in a body's top-level `field`, which has its quotes.
///
/// `BodyFields` is not used here. It refuses bodies that engines take on routes which no decision
/// reads, and it would parse every body, although most do not have the field.
fn referred_to(body: &[u8], field: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Reference {
        #[serde(rename = "previous_response_id", alias = "input_file_id")]
        id: Option<String>,
    }

    find(body, field.as_bytes())?;
    let reference: Reference = serde_json::from_slice(body).ok()?;
    reference.id.filter(|id| is_id(id))
}

/// The first complete value of a field `id`, in the beginning of a JSON text or an event stream.
fn first_id(json: &[u8]) -> Option<&str> {
    let name = b"\"id\"";
    find_iter(json, name).find_map(|start| {
        let after_name = json[start + name.len()..].trim_ascii_start();
        let value = after_name.strip_prefix(b":")?;
        let id = <&str>::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok()?;
        is_id(id).then_some(id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_object_id_is_found_across_any_chunking() {
        let engine = Engine::at("10.0.0.1:8000".parse().unwrap()).id;
        let answer = br#"event: response.created
data: {"response":{"previous_response_id":"resp_0","id" : "resp_12ab","object":"response"}}"#;

        for piece in [1, 7, 1_000] {
            let objects = Arc::new(StoredObjectLocations::default());
            let tap_of = |path| objects.tap(&Method::POST, path, &HeaderMap::new());
            let mut tap = tap_of("/v1/responses").unwrap();

            let pieces = answer
                .chunks(piece)
                .take_while(|piece| tap.feed(piece, engine));

            assert!(pieces.count() < answer.len());
            assert_eq!(objects.engines.get("resp_12ab"), Some(engine));
            assert!(tap_of("/v1/chat/completions").is_none());
        }
    }

    #[test]
    fn object_id_is_extracted_only_from_object_paths() {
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
    fn previous_response_id_counts_only_if_it_is_a_plain_id() {
        let of = |id: &str| {
            let body =
                format!(r#"{{"input":"\"previous_response_id\"","previous_response_id":{id}}}"#);
            referred_to(body.as_bytes(), REFERRING_ROUTES[0].field)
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
