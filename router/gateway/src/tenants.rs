//! Keeps tenants apart at the engines: their prefix caches by a [salt](salt), and their stored
//! [objects](objects) by a [seal](seal) on each id.
//!
//! A request is changed once, before its decision. So the prediction, both engines of a KV transfer, retries
//! and peers all get the same body. No gateway keeps a record, so neither a restart nor a second gateway
//! changes an answer.

mod objects;
mod salt;
mod seal;

use std::sync::Arc;

use bytes::Bytes;
use common_openai::{ObjectIdSuffixer, Refused, RefusedKind, parse_body};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderMap, HeaderValue};
use router_decision::{ISOLATION_HEADER, ISOLATION_NO_TENANT, ISOLATION_TENANT};
use sha2::{Digest, Sha256};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::admit::api_keys::AdmittedKeyHandle;
use crate::admit::key_line::KeyAttributes;
use crate::admit::path::Route;
use crate::gateway::Gateway;
use crate::request::EngineRequest;
use objects::ObjectRoute;
use salt::{SaltPlace, Sender};
use seal::Seals;

/// What an isolated request needs until its response.
#[derive(Default)]
pub(crate) struct Isolated {
    /// Seals the ids in the response.
    pub(crate) suffixer: Option<Box<ObjectIdSuffixer>>,
    /// For the bytes that the body has gained.
    _memory: Option<OwnedSemaphorePermit>,
}

/// All that is changed in a body.
struct BodyEdits {
    tenant: Option<Arc<str>>,
    key_digest: [u8; 32],
    salt: Option<SaltPlace>,
    /// Set for a body that may name a stored response.
    seals: Option<Seals>,
}

impl Gateway {
    pub(crate) fn isolates_tenants(&self) -> bool {
        self.settings.tenant_isolation && self.keys.has_tenants()
    }

    /// A cluster without tenants of its own may still cache the prompts of its peers' tenants.
    pub(crate) fn checks_salts(&self) -> bool {
        self.settings.tenant_isolation && (self.keys.has_tenants() || self.keys.has_peers())
    }

    /// For a gateway that [checks salts](Self::checks_salts).
    pub(crate) async fn isolate(
        &self,
        request: &mut EngineRequest,
        route: &Route,
        key: &AdmittedKeyHandle,
        attributes: Option<&KeyAttributes>,
    ) -> Result<Isolated, Refused> {
        if is_isolated_by_peer(&request.headers, attributes) {
            return Ok(Isolated::default());
        }

        let mut edits = BodyEdits {
            tenant: attributes.and_then(|attributes| attributes.tenant.clone()),
            key_digest: key.digest(),
            salt: SaltPlace::of(route, request.path.path()),
            seals: None,
        };

        let mut suffixer = None;
        if self.isolates_tenants() {
            request.mark_as_isolated(edits.tenant.is_some());
            suffixer = self
                .isolate_objects(request, key, &mut edits)
                .map_err(naming_the_setting)?;
        }

        let memory = self.edit_body(request, edits).await;
        Ok(Isolated {
            suffixer,
            _memory: memory.map_err(naming_the_setting)?,
        })
    }

    /// Unseals the id in the path, and adds to `edits` what the body needs.
    fn isolate_objects(
        &self,
        request: &mut EngineRequest,
        key: &AdmittedKeyHandle,
        edits: &mut BodyEdits,
    ) -> Result<Option<Box<ObjectIdSuffixer>>, Refused> {
        let Some(route) = ObjectRoute::of(&request.method, request.path.path())? else {
            return Ok(None);
        };

        let keys = Arc::clone(&self.keys);
        let seals = Seals::new(keys, key, edits.tenant.clone(), route.collection);
        route.unseal_path(&mut request.path, &seals)?;
        edits.seals = route.names_responses().then(|| seals.clone());
        if !route.has_ids_in_response {
            return Ok(None);
        }

        // A compressed response would keep the engine's ids.
        request.headers.remove(ACCEPT_ENCODING);
        Ok(Some(Box::new(seals.into_suffixer())))
    }

    /// A changed body has no content encoding.
    async fn edit_body(
        &self,
        request: &mut EngineRequest,
        edits: BodyEdits,
    ) -> Result<Option<OwnedSemaphorePermit>, Refused> {
        if request.body.is_empty() || (edits.salt.is_none() && edits.seals.is_none()) {
            return Ok(None);
        }

        let headers = request.deciding_headers();
        let until = Instant::now() + self.settings.decision_timeout;
        let text = self.decoder.read(&headers, &request.body, until).await;
        text.check_decoded(&headers)?;

        let Some(body) = parse_body(&text.bytes, move |json| edits.apply(json)).await? else {
            return Ok(None);
        };
        let added_bytes = body.len().saturating_sub(request.body.len());
        let memory = self.bodies.take(added_bytes)?;

        request.body = Bytes::from(body);
        request.headers.remove(CONTENT_ENCODING);
        Ok(memory)
    }
}

impl EngineRequest {
    /// The decision and a chained gateway read the header.
    fn mark_as_isolated(&mut self, has_tenant: bool) {
        let isolation = if has_tenant {
            ISOLATION_TENANT
        } else {
            ISOLATION_NO_TENANT
        };

        self.isolation = Some(isolation);
        self.headers
            .insert(ISOLATION_HEADER, HeaderValue::from_static(isolation));
    }
}

impl BodyEdits {
    /// `None` if the body stays as it is.
    fn apply(&self, json: &[u8]) -> Result<Option<Vec<u8>>, Refused> {
        let tenant = self.tenant.as_deref();
        let sender = tenant.map_or(Sender::Key(&self.key_digest), Sender::Tenant);

        let salted = match self.salt {
            Some(place) => place.apply(json, sender)?,
            None => None,
        };
        let Some(seals) = &self.seals else {
            return Ok(salted);
        };

        let json = salted.as_deref().unwrap_or(json);
        Ok(objects::with_engine_ids(json, tenant, seals)?.or(salted))
    }
}

/// Whether the cluster where the request entered says that it has set the salt and checked the ids. The clients
/// of any other peer count as those of a key without a tenant.
fn is_isolated_by_peer(headers: &HeaderMap, key: Option<&KeyAttributes>) -> bool {
    let is_isolated = headers
        .get(ISOLATION_HEADER)
        .is_some_and(|value| value == ISOLATION_TENANT || value == ISOLATION_NO_TENANT);
    is_isolated && key.is_some_and(|key| key.is_peer && key.tenant.is_none())
}

fn naming_the_setting(mut refused: Refused) -> Refused {
    if refused.kind != RefusedKind::Crowded {
        refused.message +=
            ". This gateway keeps tenants apart, unless `gateway.tenant_isolation` is false";
    }
    refused
}

/// Equal in all clusters and releases, because peers look for each other's salts, and ids outlive a process.
/// Each part is hashed with its length, so that no two lists have the same bytes.
fn hash_of(parts: &[&[u8]]) -> u128 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }

    let digest: [u8; 32] = hasher.finalize().into();
    let (halves, _) = digest.as_chunks::<16>();
    u128::from_be_bytes(halves[0])
}

/// A path's segments after the prefix of its API, such as `/v1` or LM Studio's `/api/v0`.
fn api_segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .filter(|segment| !segment.is_empty())
        .skip_while(|segment| matches!(*segment, "api" | "v0" | "v1" | "v2"))
}
