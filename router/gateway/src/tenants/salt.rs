//! Gives each tenant's prompts a `cache_salt` that no other client can send.
//!
//! A tenant's salt is a prefix and a hash of the tenant and the client's own salt. Anybody else's salt with
//! that prefix is hashed again, with its API key. So a tenant's salt need not be secret.

use common_openai::{ApiPath, Refused, RefusedKind, is_object, names_model, with_member};
use router_decision::{TENANT_SALT_PREFIX, TENANT_WIDE_SALT_END, computes_nothing};
use serde::Deserialize;
use serde_json::json;

use super::{api_segments, hash_of};
use crate::admit::path::Route;

/// Limits the hashing for one request, and the growth of its body.
const FIELD_BYTES_MAX: usize = 64 << 10;

/// These APIs take no salt, and many of their bodies are forms.
const MEDIA_APIS: [&str; 5] = ["actions", "audio", "images", "meshes", "videos"];

/// Where a route's body has its salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SaltPlace {
    TopLevel,
    /// Vertex AI's envelope has the fields of SGLang's `/generate` in `parameters`.
    Parameters,
}

#[derive(Clone, Copy)]
pub(super) enum Sender<'a> {
    Tenant(&'a str),
    /// The digest of a key without a tenant. It may be a chained gateway's, whose tenants' salts another key
    /// could send too.
    Key(&'a [u8; 32]),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Salts {
    One(String),
    /// SGLang takes a salt for each prompt of a batch.
    Batch(Vec<String>),
}

impl SaltPlace {
    /// `None` for a route that is known to cache no prompt. An engine's new route gets a salt.
    pub(super) fn of(route: &Route, path: &str) -> Option<Self> {
        let is_administration = *route == Route::Administration && !names_model(path);
        let is_media = api_segments(path)
            .next()
            .is_some_and(|api| MEDIA_APIS.contains(&api));
        if is_administration || is_media || computes_nothing(path) {
            return None;
        }

        Some(match ApiPath::of_cloud_route(path) {
            Some(ApiPath::Vertex) => Self::Parameters,
            _ => Self::TopLevel,
        })
    }

    /// The body with the salt that engines may get from this client. `None` if it stays as it is.
    pub(super) fn apply(self, json: &[u8], sender: Sender<'_>) -> Result<Option<Vec<u8>>, Refused> {
        if !is_object(json)? && matches!(sender, Sender::Key(_)) {
            return Ok(None);
        }

        match self {
            Self::TopLevel => with_salt(json, sender),
            Self::Parameters => with_member(json, "parameters", |parameters| {
                let salted = with_salt(parameters.unwrap_or("{}").as_bytes(), sender)?;
                Ok(salted.map(|json| String::from_utf8_lossy(&json).into_owned()))
            }),
        }
    }
}

fn with_salt(json: &[u8], sender: Sender<'_>) -> Result<Option<Vec<u8>>, Refused> {
    with_member(json, "cache_salt", |sent| {
        let salts = match sent {
            Some(sent) => parse(sent)?,
            None if matches!(sender, Sender::Key(_)) => return Ok(None),
            None => Salts::One(String::new()),
        };

        let for_engine = |salt: &String| salt_for_engine(sender, salt);
        let value = match salts {
            Salts::One(salt) => json!(for_engine(&salt)),
            Salts::Batch(salts) if salts.is_empty() => json!(for_engine(&String::new())),
            Salts::Batch(salts) => salts.iter().map(for_engine).collect(),
        };
        Ok(Some(value.to_string()))
    })
}

fn parse(json: &str) -> Result<Salts, Refused> {
    let salts = (json.len() <= FIELD_BYTES_MAX).then(|| serde_json::from_str(json).ok());
    salts.flatten().ok_or_else(|| {
        let message = format!(
            "`cache_salt` must be a string or a list of strings, with at most {FIELD_BYTES_MAX} \
             bytes in all"
        );
        Refused::new(RefusedKind::BadRequest, message)
    })
}

fn salt_for_engine(sender: Sender<'_>, sent: &str) -> String {
    let hash = match sender {
        Sender::Tenant(name) => hash_of(&[b"salt", name.as_bytes(), sent.as_bytes()]),
        Sender::Key(digest) if sent.starts_with(TENANT_SALT_PREFIX) => {
            hash_of(&[b"foreign salt", digest, sent.as_bytes()])
        }
        Sender::Key(_) => return sent.to_owned(),
    };

    // A gateway before this one may have set the salt.
    let was_tenant_wide =
        sent.starts_with(TENANT_SALT_PREFIX) && sent.ends_with(TENANT_WIDE_SALT_END);
    let is_tenant_wide = sent.is_empty() || was_tenant_wide;
    let end = if is_tenant_wide {
        TENANT_WIDE_SALT_END
    } else {
        ""
    };
    format!("{TENANT_SALT_PREFIX}{hash:032x}{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_wide_salt_stays_recognizable_behind_a_second_gateway() {
        let is_wide_after_two = |sent| {
            let first = salt_for_engine(Sender::Tenant("support"), sent);
            salt_for_engine(Sender::Tenant("paris"), &first).ends_with(TENANT_WIDE_SALT_END)
        };

        assert_eq!(["", "sql-all"].map(is_wide_after_two), [true, false]);
    }

    #[test]
    fn tenant_salt_is_the_same_in_every_release() {
        assert_eq!(
            salt_for_engine(Sender::Tenant("support"), ""),
            "kvatlas-tenant-e4a0b29248c2779b8d8f4bd12627da7a-all"
        );
    }

    #[test]
    fn tenant_salt_cannot_be_made_from_another_name_and_salt() {
        let salt = salt_for_engine(Sender::Tenant("ab"), "c");

        for (sender, sent) in [
            (Sender::Tenant("a"), "bc"),
            (Sender::Tenant("abc"), ""),
            (Sender::Key(&[0; 32]), salt.as_str()),
        ] {
            assert_ne!(salt_for_engine(sender, sent), salt);
        }
    }
}
