//! Whom the Helm chart admits to each port, and where it asks.

use std::process::Command;

use crate::programs::text;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");

const EVERYBODY: &str = "0.0.0.0/0,::/0";
const ISTIO_SIDECAR: &str = "127.0.0.6";

const ENGINE_KEY: &str = "frontEnd=gateway,config.gateway.engine_key=/keys/engine";
const PEER_KEY: &str = "fleet.cluster=paris,fleet.peers[0].name=ohio,\
    fleet.peers[0].url=https://ohio,fleet.peers[0].keySecret.name=peers";
const NAMED_CLIENTS: &str = "networkPolicy.clients[0].podSelector.matchLabels.app=proxy";

/// A release's objects and notes, or Helm's refusal. Each of `values` is an argument of `--set`.
fn install(values: &[&str]) -> Result<String, String> {
    let required = "image.repository=kvatlas,modelServers.matchLabels.app=engine";
    // With a Secret of its own, the release needs no time for certificates.
    let common = [required, "access.secret=own"];
    let settings = common.iter().chain(values);

    let output = Command::new("helm")
        .args(["install", "q", CHART, "--dry-run=client"])
        .args(settings.flat_map(|setting| ["--set", setting]))
        .output()
        .expect("helm: run ./test.sh --prepare, and set the PATH that it prints");

    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// The pods' `--allow` flags, as `TEMPLATE LIST=ENTRIES`, sorted.
fn admitted(values: &[&str]) -> Vec<String> {
    let release = install(values).unwrap();

    let mut template = "";
    let mut flags = Vec::new();
    for line in release.lines() {
        if let Some(file) = line.strip_prefix("# Source: kvatlas/templates/") {
            template = file.trim_end_matches(".yaml");
        } else if let Some(flag) = line.trim().strip_prefix("- --allow=") {
            flags.push(format!("{template} {flag}"));
        }
    }
    flags.sort();
    flags
}

#[test]
fn chart_opens_only_the_ports_whose_callers_it_cannot_know() {
    let sidecar = |template| format!("{template} events={ISTIO_SIDECAR}");
    let open = |template, list| format!("{template} {list}={EVERYBODY}");

    assert_eq!(admitted(&["frontEnd=gateway"]), [sidecar("router")]);
    assert_eq!(
        admitted(&["size=replicated"]),
        [sidecar("ingestor"), open("router", "ext_proc")]
    );
    assert_eq!(
        admitted(&["size=replicated,frontEnd=none,access.enabled=false"]),
        [
            open("ingestor", "api"),
            sidecar("ingestor"),
            open("scorer", "api"),
            open("store", "api"),
        ]
    );
    assert_eq!(
        admitted(&["frontEnd=gateway,fleet.region=eu"]),
        [sidecar("router"), open("router", "gateway")]
    );
}

#[test]
fn chart_admits_further_event_senders_only_behind_its_network_policy() {
    let senders = |values| admitted(&["frontEnd=gateway", values]);
    let network = "networkPolicy.engines[0].ipBlock.cidr=10.0.0.0/8";
    let pods = "networkPolicy.engines[0].podSelector.matchLabels.app=relay";
    let announced = "config.epp.endpoints={announced}";

    assert_eq!(
        senders(network),
        [format!("router events={ISTIO_SIDECAR},10.0.0.0/8")]
    );
    for unknown in [pods, announced] {
        assert_eq!(senders(unknown), [format!("router events={EVERYBODY}")]);
    }

    let no_policy = "frontEnd=gateway,networkPolicy.enabled=false";
    assert_eq!(admitted(&[no_policy, pods]), [""; 0]);
    let refusal = install(&[no_policy, announced]).unwrap_err();
    assert!(refusal.contains("networks.events"), "{refusal}");
}

/// Without the engines' labels, the policy's rule for events selects every pod.
#[test]
fn chart_does_not_open_the_event_port_to_a_whole_namespace() {
    let without_labels = "pool.create=false,modelServers.matchLabels=null";

    for senders in [
        "config.epp.endpoints={announced}",
        "networkPolicy.engines[0].podSelector.matchLabels.app=relay",
    ] {
        let refusal = install(&[without_labels, senders]).unwrap_err();
        assert!(refusal.contains("every pod of the namespace"), "{refusal}");

        let listed = "config.access.networks.events={10.0.0.0/8}";
        install(&[without_labels, senders, listed]).unwrap();
    }
}

/// A pod of 0.6.0 that restarts during an upgrade refuses a ConfigMap with the setting.
#[test]
fn chart_passes_the_operators_networks_as_flags_in_place_of_its_own() {
    let values = [
        "size=replicated",
        "config.access.networks.ext_proc={10.1.0.0/16,envoy}",
        "config.access.networks.events={10.2.0.0/16}",
    ];

    assert_eq!(
        admitted(&values),
        [
            "ingestor events=10.2.0.0/16",
            "router ext_proc=10.1.0.0/16,envoy"
        ]
    );
    assert!(!install(&values).unwrap().contains("networks:"));
}

#[test]
fn chart_refuses_a_misspelt_or_empty_list_of_networks() {
    for mistake in ["extproc={10.0.0.0/8}", "ext_proc={}", "ext_proc=10.0.0.0/8"] {
        let refusal = install(&[&format!("config.access.networks.{mistake}")]).unwrap_err();
        assert!(refusal.contains("schema"), "{mistake}: {refusal}");
    }
}

#[test]
fn chart_asks_who_may_call_where_a_key_is_lent_or_a_port_leaves_the_cluster() {
    let engine_key_in_variable =
        "frontEnd=gateway,env[0].name=KVATLAS__GATEWAY__ENGINE_KEY,env[0].value=/keys/engine";
    let gateway_with_peer_key = format!("frontEnd=gateway,{PEER_KEY}");

    for (opening, list) in [
        (ENGINE_KEY, "gateway"),
        (engine_key_in_variable, "gateway"),
        (&gateway_with_peer_key, "gateway"),
        ("frontEnd=gateway,service.type=LoadBalancer", "gateway"),
        (PEER_KEY, "ext_proc"),
        ("service.type=NodePort", "ext_proc"),
    ] {
        let setting = format!("config.access.networks.{list}");

        let refusal = install(&[opening]).unwrap_err();
        assert!(refusal.contains(&setting), "{opening}: {refusal}");

        install(&[opening, NAMED_CLIENTS]).unwrap();
        let flags = admitted(&[opening, &format!("{setting}={{10.0.0.0/8}}")]);
        assert!(flags.contains(&format!("router {list}=10.0.0.0/8")));
    }
}

#[test]
fn chart_takes_named_clients_for_an_answer_only_where_its_policy_applies_them() {
    let flags = admitted(&[ENGINE_KEY, NAMED_CLIENTS]);
    assert!(flags.contains(&format!("router gateway={EVERYBODY}")));

    for unapplied in ["networkPolicy.enabled=false", "provider=gke"] {
        let refusal = install(&[PEER_KEY, NAMED_CLIENTS, unapplied]).unwrap_err();
        assert!(refusal.contains("the peer ohio"), "{refusal}");
        assert!(!refusal.contains("networkPolicy.clients"), "{refusal}");
    }
    install(&[PEER_KEY, "networkPolicy.clients=null"]).unwrap_err();
}

/// The gateway itself applies its list only if it lends a key.
#[test]
fn chart_restricts_the_load_balancer_of_a_gateway_without_any_key() {
    let exposed = |networks: &str| {
        let list = format!("config.access.networks.gateway={{{networks}}}");
        install(&["frontEnd=gateway,service.type=LoadBalancer", &list])
    };

    let restricted = exposed("10.0.0.0/8").unwrap();
    assert!(restricted.contains(r#"loadBalancerSourceRanges: ["10.0.0.0/8"]"#));

    let open = exposed(EVERYBODY).unwrap();
    assert!(!open.contains("loadBalancerSourceRanges"));

    let refusal = exposed("proxy.internal").unwrap_err();
    assert!(refusal.contains("takes only networks"), "{refusal}");
}

#[test]
fn chart_asks_nothing_of_a_gateway_with_api_keys() {
    let keys = "gateway.keysSecret.name=keys,service.type=LoadBalancer";

    assert_eq!(
        admitted(&[ENGINE_KEY, PEER_KEY, keys]),
        [format!("router events={ISTIO_SIDECAR}")]
    );
}

#[test]
fn chart_fails_open_only_where_its_route_removes_control_headers_before_the_picker() {
    for (values, removes_headers, failure_mode) in [
        ("provider=agentgateway", true, "FailOpen"),
        ("provider=agentgateway,fleet.region=eu", true, "FailClose"),
        (
            "provider=agentgateway,config.epp.trust_clients=true",
            false,
            "FailClose",
        ),
        ("provider=istio", false, "FailClose"),
        ("provider=none", false, "FailClose"),
    ] {
        let release = install(&["httpRoute.create=true", values]).unwrap();

        let has_filter = release.contains("- x-gateway-destination-endpoint\n");
        assert_eq!(has_filter, removes_headers, "{values}");
        let line = format!("    failureMode: {failure_mode}\n");
        assert!(release.contains(&line), "{values}");
    }
}
