//! A request as a front end hands it over.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common_openai::Headers;
use tokio::time::Instant;

use crate::hash::TenantHash;
use crate::{Subset, stable_hash};

/// The headers that name the tenant, the newer name first.
const FAIRNESS_ID: [&str; 2] = [
    "x-llm-d-inference-fairness-id",
    "x-gateway-inference-fairness-id",
];

/// The part of a request's deadline that is reserved for choosing and committing.
const MARGIN: Duration = Duration::from_millis(20);

/// Holds a user's text: never log it.
pub struct RouteRequest {
    /// `x-request-id`, or a generated id.
    pub request_id: String,
    /// Without the query. Empty if the gateway sends none, and the body must tell the API.
    pub path: String,
    pub headers: Headers,
    /// The whole body; `None` where the request has none.
    pub body: Option<Bytes>,
    /// Stands for the prompt of the body.
    pub tokens: Option<TokenPrompt>,
    pub subset: Subset,
    /// `None`: the headers name tenant and priority.
    pub client: Option<KnownClient>,
    /// When the request's headers came.
    pub arrived: Instant,
    pub deadline: Instant,
}

impl RouteRequest {
    /// All requests that name no tenant share one.
    pub(crate) fn tenant(&self) -> TenantHash {
        match &self.client {
            Some(client) => client.tenant,
            None => TenantHash(stable_hash(&self.tenant_header().unwrap_or_default())),
        }
    }

    pub(crate) fn key_limit(&self) -> Option<ApiKeyRequestLimit> {
        self.client.as_ref()?.limit
    }

    /// The tenant that the client claims. It counts only without a [`KnownClient`].
    pub(crate) fn tenant_header(&self) -> Option<&str> {
        let name = self.headers.first_of(&FAIRNESS_ID)?;
        (!name.is_empty()).then_some(name)
    }

    /// When decoding the body and scoring must have ended.
    pub(crate) fn scoring_deadline(&self) -> Option<Instant> {
        self.deadline.checked_sub(MARGIN)
    }
}

/// A prompt that a scheduler has tokenised.
pub struct TokenPrompt {
    /// 32 bits each, little-endian.
    pub ids_le: Bytes,
    pub cache_salt: Option<String>,
}

/// What the front end knows of a client from its key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownClient {
    pub tenant: TenantHash,
    /// `None`: that of the model.
    pub priority: Option<i32>,
    /// The names that decisions show. Never the key itself.
    pub key_name: Option<Arc<str>>,
    pub tenant_name: Option<Arc<str>>,
    pub origin: ClientOrigin,
    /// Stands in place of the limits for tenants.
    pub limit: Option<ApiKeyRequestLimit>,
    /// `None`: that of the settings.
    pub ttft_objective: Option<Duration>,
    /// This request of the client has been through [`Decide::await_model`](crate::Decide::await_model).
    pub has_awaited_model: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientOrigin {
    /// The key is the client's own.
    #[default]
    Direct,
    /// The key is that of a peer, which has named the client.
    Peer,
    /// The same, and the peer counts the request against a limit.
    PeerWithLimit,
    /// A scheduler has named the client, and sends the request itself.
    Scheduler,
}

/// An API key's own limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ApiKeyRequestLimit {
    /// A hash of the key, which differs from that of any tenant.
    pub key: u64,
    /// Concurrent requests at all pickers together.
    pub requests: NonZeroU32,
}
