//! Which engine keeps which response of the Responses API: only that one can continue,
//! return or cancel it.

use std::sync::Arc;

use quick_cache::sync::Cache;
use router_discovery::EngineId;

/// The cache's capacity. For an id that is not cached, all engines are asked.
const RESPONSES_MAX: usize = 100_000;

/// The id is in the first bytes of an answer.
const HEAD_BYTES: usize = 4 << 10;

const ID_PREFIX: &str = "resp_";

pub(crate) const ID_BYTES_MAX: usize = 256;

pub(crate) struct StoredResponses {
    engines: Cache<String, EngineId>,
}

/// Looks for the id in an answer that passes.
pub(crate) struct ResponseIdTap {
    responses: Arc<StoredResponses>,
    head: Vec<u8>,
}

impl Default for StoredResponses {
    fn default() -> Self {
        Self {
            engines: Cache::new(RESPONSES_MAX),
        }
    }
}

impl StoredResponses {
    pub(crate) fn engine_of(&self, id: &str) -> Option<EngineId> {
        self.engines.get(id)
    }

    pub(crate) fn remember(&self, id: String, engine: EngineId) {
        self.engines.insert(id, engine);
    }

    /// `None` unless requests for this path create a response.
    pub(crate) fn tap(self: &Arc<Self>, path: &str) -> Option<ResponseIdTap> {
        path.ends_with("/responses").then(|| ResponseIdTap {
            responses: Arc::clone(self),
            head: Vec::new(),
        })
    }
}

impl ResponseIdTap {
    /// Returns whether the tap needs more data.
    pub(crate) fn feed(&mut self, data: &[u8], engine: EngineId) -> bool {
        let room = HEAD_BYTES - self.head.len();
        self.head.extend_from_slice(&data[..data.len().min(room)]);
        let id = quoted_id(&self.head);
        if let Some(id) = id {
            self.responses.remember(id.to_owned(), engine);
        }
        id.is_none() && self.head.len() < HEAD_BYTES
    }
}

/// The first complete JSON string that is a response id.
fn quoted_id(text: &[u8]) -> Option<&str> {
    let is_start = |window: &[u8]| window[0] == b'"' && window.ends_with(ID_PREFIX.as_bytes());
    let start = text.windows(ID_PREFIX.len() + 1).position(is_start)? + 1;
    let rest = &text[start..];
    let end = rest
        .iter()
        .take(ID_BYTES_MAX)
        .position(|byte| *byte == b'"')?;
    std::str::from_utf8(&rest[..end]).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_found_wherever_the_answer_is_cut() {
        let engine = router_discovery::Engine::at("10.0.0.1:8000".parse().unwrap()).id;
        let answer = br#"event: response.created
data: {"response":{"id":"resp_12ab","object":"response"}}"#;
        for piece in [1, 7, 1_000] {
            let responses = Arc::new(StoredResponses::default());
            let mut tap = responses.tap("/v1/responses").unwrap();
            let pieces = answer
                .chunks(piece)
                .take_while(|piece| tap.feed(piece, engine));
            assert!(pieces.count() < answer.len());
            assert_eq!(responses.engine_of("resp_12ab"), Some(engine));
        }
    }
}
