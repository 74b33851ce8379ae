//! Warns at startup if the configuration gives inference clients or engines more access than inference
//! needs.
//!
//! These are no findings, because each is harmless on a trusted network. Released configurations
//! rely on them, so they cannot be closed by default.

use common_server::access::is_loopback;
use services_config::{Config, Role};

const OPEN_ADMINISTRATION: &str = "gateway.administration lets every client change the engines: \
     remove it, and give the operators' API keys in gateway.keys administration=true";

const OPEN_SAMPLE: &str = "any client can read the sample of block keys, and test whether a prompt \
     is cached: set gateway.keys, and give the peers' API keys peer=NAME";

const CONNECTING_FIELDS: &str = "any API key can make an engine connect to another host, with a \
     field such as kv_transfer_params: set epp.refuse_connecting_fields";

const PEER_KEY_AT_FALLBACK: &str = "when Envoy falls back from a peer, a local engine receives the \
     API key in that peer's key_file: use `kvatlas gateway` if the engines must not see it";

pub(super) fn warnings(config: &Config, role: Role) -> Vec<&'static str> {
    match role {
        Role::Gateway => of_gateway(config),
        Role::Epp | Role::Standalone => Vec::from_iter(of_picker(config)),
        Role::Ingestor | Role::Store | Role::Scorer => Vec::new(),
    }
}

fn of_gateway(config: &Config) -> Vec<&'static str> {
    if is_loopback(config.gateway.http.host()) {
        return Vec::new();
    }

    let epp = &config.epp;
    let has_keys = config.gateway.keys.is_some();
    let is_multi_cluster = epp.region.is_some() || !epp.peers.is_empty();
    let distrusts_clients = has_keys && !epp.trust_clients;

    let mut warnings = Vec::new();
    if config.gateway.administration {
        warnings.push(OPEN_ADMINISTRATION);
    }
    if is_multi_cluster && !has_keys {
        warnings.push(OPEN_SAMPLE);
    }
    if distrusts_clients && !epp.refuse_connecting_fields {
        warnings.push(CONNECTING_FIELDS);
    }
    warnings
}

/// Envoy sends the same headers to every fallback.
fn of_picker(config: &Config) -> Option<&'static str> {
    let has_fallbacks = config.epp.choices > 1;
    let has_peer_key = config.epp.peers.iter().any(|peer| peer.key_file.is_some());
    (has_fallbacks && has_peer_key).then_some(PEER_KEY_AT_FALLBACK)
}

#[cfg(test)]
mod tests {
    use router_discovery::PeerSettings;

    use super::*;

    #[test]
    fn gateway_warns_of_each_exposure_until_it_is_closed() {
        let mut config = Config::default();
        assert!(warnings(&config, Role::Gateway).is_empty());

        config.gateway.administration = true;
        config.epp.region = Some("eu".to_owned());
        assert_eq!(
            warnings(&config, Role::Gateway),
            [OPEN_ADMINISTRATION, OPEN_SAMPLE]
        );

        config.gateway.administration = false;
        config.gateway.keys = Some("keys".into());
        assert_eq!(warnings(&config, Role::Gateway), [CONNECTING_FIELDS]);

        config.epp.refuse_connecting_fields = true;
        assert!(warnings(&config, Role::Gateway).is_empty());
    }

    #[test]
    fn peer_key_exposure_warning_appears_only_for_a_picker_with_fallbacks() {
        let mut config = Config::default();
        config.epp.peers.push(PeerSettings {
            name: "ohio".to_owned(),
            url: "127.0.0.1:1".to_owned(),
            region: None,
            key_file: Some("key".into()),
        });
        assert!(warnings(&config, Role::Epp).is_empty());

        config.epp.choices = 2;
        assert_eq!(warnings(&config, Role::Epp), [PEER_KEY_AT_FALLBACK]);
        assert!(warnings(&config, Role::Scorer).is_empty());
    }
}
