//! The routes of stored objects, and where their requests have an id.

use common_openai::{Refused, RefusedKind, is_object, with_member};
use http::Method;
use http::uri::PathAndQuery;
use serde_json::json;

use super::seal::Seals;
use super::{api_segments, hash_of};

const RESPONSES: &str = "responses";

/// The objects that vLLM and SGLang store.
const COLLECTIONS: [&str; 4] = [RESPONSES, "images", "meshes", "videos"];

/// The requests of a batch are lines of a file, whose salts cannot be set.
const CLOSED_COLLECTIONS: [&str; 2] = ["batches", "files"];

/// Routes that stand where an id would, as in `POST /v1/images/edits`.
const ACTIONS: [&str; 8] = [
    "compact",
    "edits",
    "extensions",
    "generations",
    "input_tokens",
    "render",
    "sync",
    "variations",
];

pub(super) struct ObjectRoute {
    pub(super) collection: &'static str,
    /// As the client has sent it in the path.
    sealed_id: Option<String>,
    /// False for an object's content.
    pub(super) has_ids_in_response: bool,
}

impl ObjectRoute {
    /// `None` for a path that concerns no stored object. Refuses what cannot be limited to one tenant.
    pub(super) fn of(method: &Method, path: &str) -> Result<Option<Self>, Refused> {
        let mut segments = api_segments(path);
        let (first, second, third) = (segments.next(), segments.next(), segments.next());

        if first.is_some_and(|first| CLOSED_COLLECTIONS.contains(&first)) {
            let message = "the prompts in files and batches cannot be given a tenant's cache salt: \
                           send them as single requests";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        let Some(collection) = COLLECTIONS.into_iter().find(|name| Some(*name) == first) else {
            return Ok(None);
        };

        let is_post = method == Method::POST;
        let sealed_id = match second {
            Some(action) if is_post && third.is_none() && ACTIONS.contains(&action) => None,
            Some(id) => Some(id.to_owned()),
            None if is_post => None,
            None => {
                let message = format!(
                    "an engine's list of {collection} has those of all tenants: ask for each by its id"
                );
                return Err(Refused::new(RefusedKind::Forbidden, message));
            }
        };

        Ok(Some(Self {
            collection,
            sealed_id,
            has_ids_in_response: third != Some("content"),
        }))
    }

    /// Whether the body needs [`with_engine_ids`].
    pub(super) fn names_responses(&self) -> bool {
        self.collection == RESPONSES
    }

    pub(super) fn unseal_path(
        &self,
        path: &mut PathAndQuery,
        seals: &Seals,
    ) -> Result<(), Refused> {
        let Some(sealed) = &self.sealed_id else {
            return Ok(());
        };

        let unsealed = path.as_str().replacen(sealed, seals.unseal(sealed)?, 1);
        *path = unsealed
            .try_into()
            .map_err(|_| Refused::new(RefusedKind::BadRequest, "the id makes no valid path"))?;
        Ok(())
    }
}

/// A body of the Responses API with the ids that its engine may get. `None` if it stays as it is.
pub(super) fn with_engine_ids(
    json: &[u8],
    tenant: Option<&str>,
    seals: &Seals,
) -> Result<Option<Vec<u8>>, Refused> {
    if !is_object(json)? {
        return Ok(None);
    }

    let unsealed = with_member(json, "previous_response_id", |sent| {
        let Some(sent) = sent else {
            return Ok(None);
        };
        let sealed: String = serde_json::from_str(sent).unwrap_or_default();
        Ok(Some(json!(seals.unseal(&sealed)?).to_string()))
    })?;

    // Engines store a response under its `request_id`. A client could so replace another tenant's response,
    // or get a seal for its id.
    let renamed = with_member(unsealed.as_deref().unwrap_or(json), "request_id", |sent| {
        let tenant = tenant.unwrap_or_default().as_bytes();
        let hash = sent.map(|sent| hash_of(&[b"request_id", tenant, sent.as_bytes()]));
        Ok(hash.map(|hash| format!("\"resp_{hash:032x}\"")))
    })?;
    Ok(renamed.or(unsealed))
}
