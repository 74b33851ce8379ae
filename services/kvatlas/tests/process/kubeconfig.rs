//! The way to the Kubernetes API server, for a process outside the cluster.

use std::fs;
use std::net::TcpListener;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::programs::{kvatlas, prepare, text};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Hop {
    ApiServer,
    EnvironmentProxy,
    KubeconfigProxy,
}

fn kubeconfig(cluster: &Value) -> NamedTempFile {
    let content = json!({
        "current-context": "work",
        "contexts": [{"name": "work", "context": {"cluster": "gpus"}}],
        "clusters": [{"name": "gpus", "cluster": cluster}],
    });

    let file = NamedTempFile::new().expect("a file");
    fs::write(&file, content.to_string()).expect("written");
    file
}

/// Where a picker connects to. The API server is named `localhost`, and the proxies `127.0.0.1`.
fn first_hop(has_proxy_url: bool, no_proxy: &str) -> Hop {
    let hops = [Hop::ApiServer, Hop::EnvironmentProxy, Hop::KubeconfigProxy];
    let listeners = hops.map(|_| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket option");
        listener
    });
    let url = |host: &str, hop: Hop| {
        let address = listeners[hop as usize].local_addr().expect("an address");
        format!("http://{host}:{}", address.port())
    };

    let cluster = json!({
        "server": url("localhost", Hop::ApiServer),
        "proxy-url": has_proxy_url.then(|| url("127.0.0.1", Hop::KubeconfigProxy)),
    });
    let file = kubeconfig(&cluster);

    let mut picker = prepare(Role::Picker, &["--pool-name", "qwen"]);
    picker.variable("KUBECONFIG", file.path().display());
    picker.variable("HTTPS_PROXY", url("127.0.0.1", Hop::EnvironmentProxy));
    picker.variable("NO_PROXY", no_proxy);
    picker.variable("no_proxy", no_proxy);
    let _picker = RunningKvatlas::start(picker);

    wait_for("a connection of the picker", || {
        hops.into_iter()
            .find(|hop| listeners[*hop as usize].accept().is_ok())
    })
}

#[test]
fn kubeconfig_proxy_url_is_used_although_no_proxy_lists_both_hosts() {
    assert_eq!(first_hop(true, "localhost,127.0.0.1"), Hop::KubeconfigProxy);
}

#[test]
fn environment_proxy_is_bypassed_only_if_no_proxy_lists_the_api_server() {
    assert_eq!(first_hop(false, "localhost"), Hop::ApiServer);
    assert_eq!(first_hop(false, "127.0.0.1"), Hop::EnvironmentProxy);
}

#[test]
fn unsupported_proxy_is_named_without_its_password() {
    for proxy in ["socks5://me:s3cret@localhost:1", "me:s3cret@localhost:1"] {
        let file = kubeconfig(&json!({"server": "http://127.0.0.1:1", "proxy-url": proxy}));

        let output = kvatlas(&["epp", "--pool-name", "qwen"])
            .env("KUBECONFIG", file.path())
            .env_remove("NO_PROXY")
            .env_remove("no_proxy")
            .output()
            .expect("kvatlas runs");

        let said = text(&output.stderr);
        assert!(said.contains("proxy localhost for Kubernetes"), "{said}");
        assert!(!said.contains("s3cret"), "{said}");
    }
}
