//! The one provider of cryptography.

use rustls::crypto::CryptoProvider;

/// Every TLS configuration names it, so that no other linked provider is picked.
#[must_use]
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but aws-lc would add a large C library to every build"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
