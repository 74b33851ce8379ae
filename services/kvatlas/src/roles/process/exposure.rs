//! Warns at startup if the configuration gives callers or engines more access than the operator may
//! expect.
//!
//! These are no findings, because an operator has chosen each of them.

use common_server::access::is_loopback;
use services_config::{Config, Role};

const OPEN_ADMINISTRATION: &str = "gateway.administration lets every client change the engines: \
     remove it, and give the operators' API keys in gateway.keys administration=true";

const PEER_KEY_AT_FALLBACK: &str = "when Envoy falls back from a peer, a local engine receives the \
     API key in that peer's key_file: use `kvatlas gateway` if the engines must not see it";

const UNUSED_API_LIST: &str = "access.networks.api (--allow api) has no effect, because \
     access.clients or access.private decides who may call the APIs";

pub(super) fn warnings(config: &Config, role: Role) -> Vec<&'static str> {
    let of_role = match role {
        Role::Gateway => of_gateway(config),
        Role::Epp | Role::Standalone => of_picker(config),
        Role::Ingestor | Role::Store | Role::Scorer => None,
    };
    of_role.into_iter().chain(of_api_list(config)).collect()
}

/// sgl-router's port uses the list in any case.
fn of_api_list(config: &Config) -> Option<&'static str> {
    let access = &config.access;
    let is_replaced = access.clients.is_some() || access.is_private();
    let is_unused = is_replaced && config.scorer.sgl_router.listen.is_none();
    (is_unused && access.networks.api.is_some()).then_some(UNUSED_API_LIST)
}

fn of_gateway(config: &Config) -> Option<&'static str> {
    let gateway = &config.gateway;
    (gateway.administration && !is_loopback(gateway.http.host())).then_some(OPEN_ADMINISTRATION)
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
    fn gateway_warns_of_administration_for_every_client() {
        let mut config = Config::default();
        assert!(warnings(&config, Role::Gateway).is_empty());

        config.gateway.administration = true;
        assert_eq!(warnings(&config, Role::Gateway), [OPEN_ADMINISTRATION]);
    }

    #[test]
    fn api_list_beside_a_client_list_gets_a_warning() {
        let mut config = Config::default();
        config.access.networks.api = Some(Vec::new());
        assert!(warnings(&config, Role::Scorer).is_empty());

        config.access.clients = Some("clients".into());
        assert_eq!(warnings(&config, Role::Scorer), [UNUSED_API_LIST]);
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
