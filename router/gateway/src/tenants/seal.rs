//! Binds the id of a stored object to the tenant that created the object.
//!
//! Clients get the engine's id with a suffix, its *seal*: `_`, the first four bytes of an API key's digest,
//! and a MAC of the id under that digest. All gateways have the API keys, so they need no further secret.
//! Any key of the same tenant may use the id, for as long as the key that sealed it is valid. Keys without a
//! tenant count as one tenant. They need seals too, or they could cut the seal off a tenant's id.

use std::sync::{Arc, OnceLock};

use common_openai::{ObjectIdSuffixer, Refused, RefusedKind};

use super::hash_of;
use crate::admit::api_keys::{AdmittedKeyHandle, Keys};

const KEY_DIGITS: usize = 8;
const MAC_DIGITS: usize = 16;

/// Makes and checks the seals of one request.
#[derive(Clone)]
pub(super) struct Seals {
    keys: Arc<Keys>,
    key_digest: [u8; 32],
    tenant: Option<Arc<str>>,
    /// Such as `videos`. A seal is valid only there.
    collection: &'static str,
    /// The engine's id that the request names, and the key that sealed it. The response repeats that seal.
    named: Arc<OnceLock<(String, [u8; 32])>>,
}

impl Seals {
    pub(super) fn new(
        keys: Arc<Keys>,
        key: &AdmittedKeyHandle,
        tenant: Option<Arc<str>>,
        collection: &'static str,
    ) -> Self {
        Self {
            keys,
            key_digest: key.digest(),
            tenant,
            collection,
            named: Arc::default(),
        }
    }

    /// The engine's id. The refusal does not depend on whether the object exists.
    pub(super) fn unseal<'a>(&self, sealed: &'a str) -> Result<&'a str, Refused> {
        let Some((id, key_digest)) = self.verify(sealed) else {
            let message = "this id was not given to a valid API key of your tenant: use the id of \
                           an object that your tenant has created";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        };

        self.named.get_or_init(|| (id.to_owned(), key_digest));
        Ok(id)
    }

    pub(super) fn into_suffixer(self) -> ObjectIdSuffixer {
        ObjectIdSuffixer::new(move |id| {
            let named = self.named.get().filter(|(named, _)| named == id);
            let key_digest = named.map_or(&self.key_digest, |(_, key_digest)| key_digest);

            let [a, b, c, d, ..] = *key_digest;
            let key = u32::from_be_bytes([a, b, c, d]);
            format!(
                "_{key:0KEY_DIGITS$x}{:0MAC_DIGITS$x}",
                self.mac(key_digest, id)
            )
        })
    }

    fn verify<'a>(&self, sealed: &'a str) -> Option<(&'a str, [u8; 32])> {
        let (id, seal) = sealed.rsplit_once('_')?;
        let (key, mac) = seal.split_at_checked(KEY_DIGITS)?;
        let key = u32::from_str_radix(key, 16).ok()?.to_be_bytes();
        let mac = u64::from_str_radix(mac, 16).ok()?;

        let mut digests = self
            .keys
            .digests_of(self.tenant.as_deref(), key)
            .into_iter();
        let key_digest = digests.find(|key_digest| self.mac(key_digest, id) == mac)?;
        Some((id, key_digest))
    }

    /// Has the tenant too, so that a key which moves to another tenant takes no object with it.
    fn mac(&self, key_digest: &[u8; 32], id: &str) -> u64 {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        let parts: [&[u8]; 5] = [
            b"seal",
            key_digest,
            tenant.as_bytes(),
            self.collection.as_bytes(),
            id.as_bytes(),
        ];
        (hash_of(&parts) >> 64) as u64
    }
}
