//! Warns at startup if the configuration gives callers more access than the operator may
//! expect.
//!
//! These are no findings, because an operator has chosen each of them.

use common_server::access::is_loopback;
use services_config::{Config, Role};

const OPEN_ADMINISTRATION: &str = "gateway.administration lets every client change the engines: \
     remove it, and give the operators' API keys in gateway.keys administration=true";

const UNUSED_API_LIST: &str = "access.networks.api (--allow api) has no effect, because \
     access.clients or access.private decides who may call the APIs";

pub(super) fn warnings(config: &Config, role: Role) -> Vec<&'static str> {
    let of_role = match role {
        Role::Gateway => of_gateway(config),
        Role::Epp | Role::Standalone | Role::Ingestor | Role::Store | Role::Scorer => None,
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

#[cfg(test)]
mod tests {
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
}
