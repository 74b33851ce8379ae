//! Who may call each kind of port. This machine always may, and probes and metrics are open.
//!
//! | Port | Its list in `access.networks` | Also admitted |
//! |---|---|---|
//! | the APIs and the store | `api` | operators, and the hosts of KVAtlas's own processes |
//! | their calls that administer | none | operators, and the store's nodes |
//! | sgl-router's | `api` | as for the APIs |
//! | ext_proc | `ext_proc` | nobody |
//! | KV events | `events` | the pool's engines, which only the ingestor knows |
//! | the gateway's | `gateway` | everybody, unless the gateway adds an API key and checks none |
//! | its sample of block keys | `gateway` | peers |
//!
//! A list of clients takes the place of the first two rows, and API keys that of the last two.

use std::time::Duration;

use common_server::access::{Allowlist, HostEntry, Hosts, Scope};
use services_config::Config;

use super::ReloadedConfigReceiver;

/// How often the store's members are read.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// A list of `access.networks`.
type HostList = Option<Vec<HostEntry>>;

pub(crate) struct Callers {
    pub(crate) api: Allowlist,
    pub(crate) administration: Allowlist,
    pub(crate) sgl_router: Allowlist,
    pub(crate) ext_proc: Allowlist,
    pub(crate) events: Allowlist,
    pub(crate) gateway: Allowlist,
    pub(crate) key_sample: Allowlist,
    pub(super) changing: ChangingHosts,
}

/// The sets of hosts that change while the process runs. A set that no list needs is `None`, so that
/// its names are not looked up.
#[derive(Clone, Default)]
pub(super) struct ChangingHosts {
    store_members: Option<Hosts>,
    store_peers: Option<Hosts>,
    peer_clusters: Option<Hosts>,
    /// Everybody, for as long as the gateway adds no key.
    anonymous_clients: Option<Hosts>,
}

impl Callers {
    pub(super) fn of(config: &Config) -> Self {
        let access = &config.access;
        let networks = &access.networks;
        let is_open = |list: &HostList| access.private == Some(false) && list.is_none();
        let only_listed = |scope, list: &HostList| {
            if is_open(list) {
                return Allowlist::EVERYBODY;
            }
            Allowlist::new(scope, vec![listed(list)])
        };

        let mut callers = Self {
            api: Allowlist::EVERYBODY,
            administration: Allowlist::EVERYBODY,
            sgl_router: Allowlist::EVERYBODY,
            ext_proc: only_listed(Scope::ExtProc, &networks.ext_proc),
            events: only_listed(Scope::Events, &networks.events),
            gateway: Allowlist::EVERYBODY,
            key_sample: Allowlist::EVERYBODY,
            changing: ChangingHosts::default(),
        };

        let checks_addresses =
            access.clients.is_none() || config.scorer.sgl_router.listen.is_some();
        if checks_addresses && !is_open(&networks.api) {
            callers.restrict_apis(config);
        }
        if config.gateway.keys.is_none() && !is_open(&networks.gateway) {
            callers.restrict_gateway(config);
        }

        callers.changing.reload(config);
        callers
    }

    fn restrict_apis(&mut self, config: &Config) {
        let operators = config.epp.operator_networks.iter();
        let administrators = vec![
            Hosts::new(operators.copied().map(HostEntry::Network)),
            self.changing.store_peers.insert(Hosts::default()).clone(),
            self.changing.store_members.insert(Hosts::default()).clone(),
        ];

        let processes = config.store.addresses.iter().chain(&config.epp.scorers);
        let mut callers = vec![
            listed(&config.access.networks.api),
            Hosts::new(hosts_of(processes)),
        ];
        callers.extend(administrators.iter().cloned());

        self.sgl_router = Allowlist::new(Scope::Api, callers);
        if config.access.clients.is_none() {
            self.api = self.sgl_router.clone();
            self.administration = Allowlist::new(Scope::Administration, administrators);
        }
    }

    fn restrict_gateway(&mut self, config: &Config) {
        let listed = listed(&config.access.networks.gateway);
        let anonymous = self.changing.anonymous_clients.insert(Hosts::default());
        self.gateway = Allowlist::new(Scope::Gateway, vec![anonymous.clone(), listed.clone()]);

        let peers = self.changing.peer_clusters.insert(Hosts::default());
        self.key_sample = Allowlist::new(Scope::KeySample, vec![listed, peers.clone()]);
    }

    /// Admits the hosts of the store's current members, whose addresses `members` returns.
    pub(super) fn follow_members<F>(&self, members: F) -> impl Future<Output = ()> + use<F>
    where
        F: Fn() -> Vec<String>,
    {
        let hosts = self.changing.store_members.clone();
        async move {
            while let Some(hosts) = &hosts {
                hosts.replace(hosts_of(&members()));
                tokio::time::sleep(MEMBERS_INTERVAL).await;
            }
        }
    }
}

impl ChangingHosts {
    /// Never returns.
    pub(super) async fn follow(self, mut reloads: ReloadedConfigReceiver) {
        loop {
            let config = reloads.next().await;
            self.reload(&config);
        }
    }

    fn reload(&self, config: &Config) {
        if let Some(hosts) = &self.store_peers {
            hosts.replace(hosts_of(config.store.peers.values()));
        }
        if let Some(hosts) = &self.peer_clusters {
            hosts.replace(hosts_of(config.peers().map(|peer| &peer.url)));
        }
        if let Some(hosts) = &self.anonymous_clients {
            hosts.replace(HostEntry::everybody().filter(|_| !adds_key(config)));
        }
    }
}

/// Whether the gateway sends requests on with an API key of its own.
fn adds_key(config: &Config) -> bool {
    let gateway = &config.gateway;
    gateway.engine_key.is_some()
        || (gateway.administration && gateway.engine_admin_key.is_some())
        || config.peers().any(|peer| peer.key_file.is_some())
}

fn listed(list: &HostList) -> Hosts {
    Hosts::new(list.iter().flatten().cloned())
}

fn hosts_of<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Vec<HostEntry> {
    let addresses = addresses.into_iter();
    addresses
        .filter_map(|address| HostEntry::of_address(address))
        .collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use services_config::ConfigArgs;

    use super::*;

    const CALLER: [u8; 4] = [10, 0, 0, 9];

    const ALL: &str = "api administration sgl_router ext_proc events gateway key_sample";

    /// Of `key=value` pairs between semicolons.
    fn config(settings: &str) -> Config {
        let pairs = settings.split_terminator("; ");
        let args = ConfigArgs {
            config: None,
            overrides: pairs.map(str::to_owned).collect(),
        };
        services_config::load(&args, Vec::new(), None).unwrap()
    }

    /// The lists that admit `CALLER`.
    fn admitting(callers: &Callers) -> String {
        let lists = [
            &callers.api,
            &callers.administration,
            &callers.sgl_router,
            &callers.ext_proc,
            &callers.events,
            &callers.gateway,
            &callers.key_sample,
        ];
        let admitting = ALL.split(' ').zip(lists);
        let admitting = admitting.filter(|(_, list)| list.admits(CALLER.into()));
        Vec::from_iter(admitting.map(|(name, _)| name)).join(" ")
    }

    #[tokio::test]
    async fn each_setting_admits_a_host_only_at_its_own_ports() {
        let as_process = "api sgl_router gateway";
        let as_operator = "api administration sgl_router gateway";

        for (settings, expected) in [
            ("", "gateway"),
            ("access.networks.api=[10.0.0.0/24]", as_process),
            ("access.networks.api=[10.0.1.0/24]", "gateway"),
            ("access.networks.ext_proc=[10.0.0.9]", "ext_proc gateway"),
            ("access.networks.events=[10.0.0.9]", "events gateway"),
            ("access.networks.gateway=[10.0.0.9]", "gateway key_sample"),
            ("epp.scorers=['https://10.0.0.9:1']", as_process),
            (
                "store.backend=raft; store.addresses=[10.0.0.9:1]",
                as_process,
            ),
            ("store.peers={1: '10.0.0.9:1'}", as_operator),
            ("epp.operator_networks=[10.0.0.0/8]", as_operator),
            ("epp.endpoints=[10.0.0.9:1]", "gateway"),
            (
                "epp.peers=[{name: a, url: 'http://10.0.0.9'}]",
                "gateway key_sample",
            ),
            ("gateway.keys=k", "gateway key_sample"),
            (
                "access.clients=c; scorer.sgl_router={model: m, listen: ':1'}; \
                 models=[{name: m, server: sglang, profile: engine}]",
                "api administration gateway",
            ),
            ("access.private=false", ALL),
            (
                "access.private=false; access.networks.api=[]",
                "ext_proc events gateway key_sample",
            ),
        ] {
            let callers = Callers::of(&config(settings));
            assert_eq!(admitting(&callers), expected, "{settings}");
        }
    }

    #[test]
    fn private_process_binds_events_to_loopback_unless_configured() {
        let bound = |settings: &str| config(settings).ingest.bind.remove(0).address;

        assert_eq!(bound(""), "tcp://*:5557");
        assert_eq!(bound("access.private=true"), "tcp://127.0.0.1:5557");
        for opening in [
            "ingest.bind=[{address: 'tcp://*:5557'}]",
            "access.networks.events=[10.0.0.9]",
        ] {
            let settings = format!("access.private=true; {opening}");
            assert_eq!(bound(&settings), "tcp://*:5557", "{opening}");
        }
    }

    #[tokio::test]
    async fn allow_flag_adds_to_the_configured_list() {
        let args = ConfigArgs {
            config: None,
            overrides: vec!["access.networks.api=[10.0.0.9]".to_owned()],
        };
        let flag = (
            "access.networks.api".to_owned(),
            r#"["10.0.1.1"]"#.to_owned(),
        );

        let api = Callers::of(&services_config::load(&args, vec![flag], None).unwrap()).api;

        assert!(api.admits(CALLER.into()) && api.admits([10, 0, 1, 1].into()));
    }

    #[tokio::test]
    async fn gateway_that_adds_a_key_serves_only_known_clients() {
        for (settings, is_admitted) in [
            ("gateway.engine_key=k", false),
            ("gateway.engine_key=k; access.private=true", false),
            ("gateway.engine_key=k; gateway.keys=k", true),
            (
                "gateway.engine_key=k; access.networks.gateway=[10.0.0.9]",
                true,
            ),
            ("gateway.engine_admin_key=k", true),
            (
                "gateway.engine_admin_key=k; gateway.administration=true",
                false,
            ),
        ] {
            let gateway = Callers::of(&config(settings)).gateway;
            assert_eq!(gateway.admits(CALLER.into()), is_admitted, "{settings}");
        }
    }

    #[tokio::test]
    async fn callers_follow_reloaded_peers_and_the_stores_members() {
        let callers = Callers::of(&config(""));

        let reloaded = "store.peers={1: '10.0.0.9:1'}; \
                        epp.peers=[{name: a, url: 'http://10.0.1.1', key_file: k}]";
        callers.changing.reload(&config(reloaded));
        assert_eq!(admitting(&callers), "api administration sgl_router");

        callers.changing.reload(&config(""));
        assert_eq!(admitting(&callers), "gateway");

        let following = callers.follow_members(|| vec!["10.0.0.9:7400".to_owned()]);
        assert_eq!(following.now_or_never(), None);
        assert_eq!(admitting(&callers), "api administration sgl_router gateway");
    }
}
