//! Keeps a LoRA adapter's request from LMCache, unless its client has chosen a cache salt.
//!
//! LMCache 0.5.7 finds its chunks by tokens and salt alone. So an adapter would answer from the chunks of the base
//! model, and the base model from the adapter's.

use common_openai::{BodyMemberName, Refused, RefusedKind, truncated};
use pool_monitor::Engine;

use super::{ParsedRequest, RouteRequest};

/// Begins every salt that a gateway gives a tenant. vLLM takes at most 128 characters, without `@`, `/` and `\`.
pub const TENANT_SALT_PREFIX: &str = "kvatlas-tenant-";

/// Ends the salt that a gateway gives all requests of a tenant that have none of their own.
pub const TENANT_WIDE_SALT_END: &str = "-all";

/// Whether the request's prompt is cached beside those of its client's other models.
pub(super) fn lacks_own_salt(route: &RouteRequest, parsed: &ParsedRequest<'_>) -> bool {
    let salt = match &route.tokens {
        Some(tokens) => tokens.cache_salt.as_deref(),
        None => parsed.member(BodyMemberName::Salt),
    };
    let is_tenant_wide =
        |salt: &str| salt.starts_with(TENANT_SALT_PREFIX) && salt.ends_with(TENANT_WIDE_SALT_END);
    parsed.is_computed(&route.path) && salt.is_none_or(is_tenant_wide)
}

pub(super) fn is_mixed_at(engine: &Engine, model: &str) -> bool {
    if !engine.mixes_adapters() {
        return false;
    }

    let models = engine.models();
    let listed = models.as_ref().and_then(|models| models.find(model));
    listed.map_or_else(
        || engine.loads_on_demand(model),
        |listed| listed.parent.is_some(),
    )
}

pub(super) fn refusal(adapter: &str) -> Refused {
    let message = format!(
        "the engines' LMCache does not tell adapters apart, so `{}` would answer from another model's cache: \
         send a `cache_salt` that only this adapter's requests have",
        truncated(adapter)
    );
    Refused::new(RefusedKind::UnusableModel, message)
}
