//! Endpoints that change while a pool serves: by name, by command, by announcement.
//! Nothing connects to them.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use pool_discovery::{
    Discovery, ListedBy, PeerSettings, PoolControl, PoolControlError, PoolEndpoint, PoolView,
    Resolver,
};

/// A hosts file that the test writes. An empty one stands for a resolver that fails.
#[derive(Clone, Default)]
struct Hosts(Arc<Mutex<Vec<(&'static str, &'static str)>>>);

impl Hosts {
    fn write(&self, lines: &[(&'static str, &'static str)]) {
        *self.0.lock().expect("no panic") = lines.to_vec();
    }
}

impl Resolver for Hosts {
    fn look_up(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let lines = self.0.lock().expect("no panic").clone();
        Box::pin(async move {
            let ips = lines.iter().filter(|(name, _)| *name == host);
            let found = ips.map(|(_, ip)| SocketAddr::new(ip.parse().expect("an IP"), port));
            match lines.is_empty() {
                true => Err(io::Error::other("the resolver fails")),
                false => Ok(found.collect()),
            }
        })
    }
}

/// A pool with one endpoint from manifests, `pod` at 10.0.0.1:80, and named ones.
async fn pool(hosts: &Hosts, named: &[&str]) -> (Discovery, PoolControl) {
    let pod = PoolEndpoint::new("default/pod", "10.0.0.1:80".parse().expect("fine"));
    let view = PoolView {
        synced: true,
        endpoints: vec![Arc::new(pod)],
        ..PoolView::default()
    };
    let named = named.iter().map(|text| text.parse().expect("an endpoint"));
    let resolver = Arc::new(hosts.clone());
    PoolControl::start(Discovery::fixed(view), named.collect(), resolver).await
}

fn addresses(discovery: &Discovery) -> Vec<String> {
    let views = discovery.views();
    let view = views.borrow();
    let addresses = view.endpoints.iter().map(|e| e.address.to_string());
    addresses.collect()
}

#[tokio::test(start_paused = true)]
async fn a_host_name_is_followed_to_its_new_addresses() {
    let hosts = Hosts::default();
    hosts.write(&[("engine", "10.0.0.2"), ("engine", "10.0.0.3")]);
    let (discovery, control) = pool(&hosts, &["https://engine:81/a=e", "later:80"]).await;
    let first = ["10.0.0.1:80", "10.0.0.2:81", "10.0.0.3:81"];
    assert_eq!(addresses(&discovery), first);
    let engine = Arc::clone(&discovery.views().borrow().endpoints[1]);
    assert_eq!(engine.name, "e");
    assert_eq!(engine.url.to_string(), "https://engine:81/a");
    let problems = control.problems();
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].contains("later:80") && problems[0].contains("no address"));

    let mut views = discovery.views();
    views.mark_unchanged();
    hosts.write(&[("engine", "10.0.0.3"), ("later", "10.0.0.4")]);
    views.changed().await.expect("names are looked up again");
    let moved = ["10.0.0.1:80", "10.0.0.3:81", "10.0.0.4:80"];
    assert_eq!(addresses(&discovery), moved);
    assert!(control.problems().is_empty());

    let is_stale = || discovery.status().borrow().stale.is_some();
    assert!(!is_stale());
    hosts.write(&[]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(addresses(&discovery), moved);
    assert_eq!(control.problems().len(), 2);
    assert!(is_stale());

    // The resolver works, and one name does not exist.
    hosts.write(&[("later", "10.0.0.4")]);
    views.changed().await.expect("names are looked up again");
    assert_eq!(addresses(&discovery), ["10.0.0.1:80", "10.0.0.4:80"]);
    assert!(!is_stale());
}

#[tokio::test]
async fn a_drained_endpoint_gets_nothing_new_until_it_is_added_again() {
    let (discovery, control) = pool(&Hosts::default(), &["10.0.0.2:80=b"]).await;

    for (id, left) in [
        ("default/pod", "10.0.0.2:80"),
        ("10.0.0.2:80", "10.0.0.1:80"),
    ] {
        let drained = control.drain(id).expect("it is there");
        assert!(drained[0].drained && drained.len() == 1);
        assert_eq!(addresses(&discovery), [left]);
        assert_eq!(control.list().len(), 2);

        let back = control.add(id).await.expect("it is there");
        assert!(!back[0].drained);
        assert_eq!(addresses(&discovery).len(), 2);
    }

    let unknown = control.drain("nobody").expect_err("unknown").to_string();
    assert!(unknown.contains("default/pod, b"), "{unknown}");
}

#[tokio::test(start_paused = true)]
async fn pool_is_in_doubt_until_a_host_has_had_an_address_and_while_the_resolver_fails() {
    let hosts = Hosts::default();
    let without_engines = [("other", "10.0.0.9")];
    hosts.write(&without_engines);
    let (_discovery, control) = pool(&hosts, &["engines:80"]).await;
    assert!(control.is_in_doubt());

    for (lines, is_in_doubt) in [
        (&[("engines", "10.0.0.2")][..], false),
        (&[], true),
        (&without_engines, false),
    ] {
        hosts.write(lines);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(control.is_in_doubt(), is_in_doubt, "{lines:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_by_host_name_ends_with_the_engine() {
    for spelling in ["e", "engine:80", "http://engine:80/v1", "10.0.0.2:80"] {
        let hosts = Hosts::default();
        hosts.write(&[("engine", "10.0.0.2")]);
        let (discovery, control) = pool(&hosts, &["engine:80=e"]).await;
        control.drain(spelling).expect("it is there");

        // A resolver that fails does not show that the engine has left.
        hosts.write(&[]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(addresses(&discovery), ["10.0.0.1:80"], "{spelling}");

        // Behind a load balancer, the same engine has other addresses from time to time.
        hosts.write(&[("engine", "10.0.0.4")]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        let is_open = addresses(&discovery).len() == 2;
        assert_eq!(is_open, spelling == "10.0.0.2:80", "{spelling}");

        // The name of a pod has no address between that pod and its successor.
        hosts.write(&[("other", "10.0.0.9")]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        hosts.write(&[("engine", "10.0.0.3")]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        let both = ["10.0.0.1:80", "10.0.0.3:80"];
        assert_eq!(addresses(&discovery), both, "{spelling}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_stays_drained_when_its_gateways_move() {
    let peer = PeerSettings {
        name: "ohio".to_owned(),
        url: "https://ohio.example".to_owned(),
        region: None,
        key_file: None,
    };
    let hosts = Hosts::default();
    hosts.write(&[("ohio.example", "10.0.0.2")]);
    let empty = Discovery::fixed(PoolView::default());
    let named = vec![peer.endpoint().expect("a URL")];
    let (discovery, control) = PoolControl::start(empty, named, Arc::new(hosts.clone())).await;
    let peers = || discovery.views().borrow().peers.len();

    control.drain("ohio").expect("it is there");
    for line in [("other", "10.0.0.9"), ("ohio.example", "10.0.0.3")] {
        hosts.write(&[line]);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(peers(), 0);
    }

    control.add("ohio").await.expect("it is there");
    assert_eq!(peers(), 1);
}

#[tokio::test]
async fn operator_can_add_and_remove_endpoints_but_not_remove_discovered_pods() {
    let hosts = Hosts::default();
    hosts.write(&[("engine", "10.0.0.3")]);
    let (discovery, control) = pool(&hosts, &[]).await;
    let added = control.add("engine:80").await.expect("it has an address");
    assert_eq!(added[0].listed_by, ListedBy::Operator);
    assert_eq!(addresses(&discovery), ["10.0.0.1:80", "10.0.0.3:80"]);
    control.drain("engine:80").expect("it is there");
    let removed = control.remove("engine:80").expect("it was added");
    assert_eq!(removed.len(), 1);
    assert_eq!(addresses(&discovery), ["10.0.0.1:80"]);
    let again = control.add("engine:80").await.expect("it has an address");
    assert!(!again[0].drained);

    let pod = control.remove("default/pod");
    assert!(matches!(pod, Err(PoolControlError::ListedElsewhere { .. })));
    let nowhere = control.add("nowhere:80").await;
    assert!(matches!(nowhere, Err(PoolControlError::NoAddress { .. })));
    let wrong = control.add("10.0.0.1").await;
    assert!(matches!(wrong, Err(PoolControlError::Endpoint(_))));
}

#[tokio::test]
async fn prefill_pod_keeps_its_role_when_also_listed_or_announced() {
    let address = "10.0.0.1:80";
    let mut pod = PoolEndpoint::new("default/prefill", address.parse().expect("fine"));
    pod.labels = [("llm-d.ai/role".to_owned(), "prefill".to_owned())].into();
    let view = PoolView {
        prefill_endpoints: vec![Arc::new(pod)],
        ..PoolView::default()
    };
    let named = vec![address.parse().expect("an endpoint")];
    let hosts = Arc::new(Hosts::default());

    let (discovery, control) = PoolControl::start(Discovery::fixed(view), named, hosts).await;
    control.announce([address.parse().expect("fine")]);

    let prefill = || discovery.views().borrow().prefill_endpoints.len();
    assert_eq!((addresses(&discovery), prefill()), (Vec::new(), 1));

    control.drain("default/prefill").expect("it is there");
    assert_eq!(prefill(), 0);
}

#[tokio::test]
async fn announced_engines_come_and_go() {
    let (discovery, control) = pool(&Hosts::default(), &[]).await;
    let engines = ["10.0.0.1:80", "10.0.0.5:80"].map(|address| address.parse().expect("fine"));
    control.announce(engines);
    assert_eq!(addresses(&discovery), ["10.0.0.1:80", "10.0.0.5:80"]);
    let listed_by: Vec<_> = control.list().iter().map(|e| e.listed_by).collect();
    assert_eq!(listed_by, [ListedBy::Pool, ListedBy::Engine]);
    control.announce([]);
    assert_eq!(addresses(&discovery), ["10.0.0.1:80"]);
}

#[tokio::test(start_paused = true)]
async fn settings_reload_keeps_runtime_adds_removals_and_drains() {
    let (discovery, control) = pool(&Hosts::default(), &[]).await;
    let configure = |hosts: &[u8]| {
        let endpoint = |host| format!("10.0.0.{host}:80").parse().expect("an endpoint");
        control.configure(hosts.iter().map(endpoint).collect())
    };

    configure(&[2, 3, 4]).await;
    control.drain("10.0.0.2:80").expect("listed");
    control.remove("10.0.0.3:80").expect("listed");
    control.add("10.0.0.5:80").await.expect("an address");

    configure(&[2, 3, 6]).await;
    assert_eq!(
        addresses(&discovery),
        ["10.0.0.1:80", "10.0.0.5:80", "10.0.0.6:80"]
    );
    assert!(control.matching("10.0.0.2:80")[0].drained);
}

#[tokio::test(start_paused = true)]
async fn pool_scheme_applies_to_discovered_and_announced_engines_only() {
    let (_discovery, control) = pool(&Hosts::default(), &["http://10.0.0.2:80"]).await;

    control.set_scheme(common_engine::EngineScheme::Https);
    control.announce(["10.0.0.3:80".parse().expect("fine")]);

    let view = control.view();
    let urls = Vec::from_iter(
        view.endpoints
            .iter()
            .map(|endpoint| endpoint.url.to_string()),
    );
    assert_eq!(
        urls,
        [
            "https://10.0.0.1:80",
            "http://10.0.0.2:80",
            "https://10.0.0.3:80"
        ]
    );
    assert!(control.drain("https://10.0.0.1:80").expect("listed")[0].drained);
}
