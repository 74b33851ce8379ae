use std::fs;

use common_server::finding;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::rules::{is_within, needing_restart, take_reloadable};
use super::*;

const FIRST: &str = "epp:\n  endpoints:\n  - a:8000\n  - b:8000\n";

/// The file of a gateway.
struct Followed {
    file: NamedTempFile,
    running: watch::Receiver<Arc<Config>>,
}

impl Followed {
    fn start(overrides: Vec<String>) -> Self {
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, FIRST).unwrap();
        let args = ConfigArgs {
            config: Some(file.path().to_owned()),
            overrides,
        };

        let opened = ConfigFile::open(&args, &[], Role::Gateway).unwrap();
        let config = load(&args, Vec::new(), Some(Role::Gateway)).unwrap();
        let (roles, running) = watch::channel(Arc::default());
        tokio::spawn(opened.follow(&config, None, roles));
        Self { file, running }
    }

    /// Returns the findings about the file.
    async fn write(&self, text: &str) -> Vec<String> {
        fs::write(&self.file, text).unwrap();
        sleep(RELOAD_INTERVAL * 3).await;

        let path = self.file.path().to_str().unwrap();
        finding::current()
            .iter()
            .map(|found| format!("{}: {}", found.subject, found.seen))
            .filter(|found| found.contains(path))
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn reload_rejects_an_invalid_file_with_a_finding_until_repaired() {
    let gateway = Followed::start(Vec::new());

    for (text, reason) in [
        ("", "has no setting"),
        ("# ours\n---\n", "has no setting"),
        ("epp:\n  endpoints:\n  - a:80", "line break"),
        ("epp:\n  endpoints: [a:80,\n", "valid YAML"),
        ("epp:\n  endpoints:\n  - a:8000\n", "lost its end"),
        ("epp: {}\n", "nothing to route to"),
        ("epp: {endpoints: [c:1], choises: 2}\n", "choises"),
        (
            "epp: {endpoints: [c:1]}\nmodels: [{name: m, source: ./missing}]\n",
            "no directory",
        ),
    ] {
        let findings = gateway.write(text).await;
        assert!(findings.concat().contains(reason), "{text}: {findings:?}");
        assert!(!gateway.running.has_changed().unwrap(), "{text}");
    }

    assert!(gateway.write(FIRST).await.is_empty());
}

#[test]
fn sighup_reload_accepts_a_file_without_a_final_newline() {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, FIRST).unwrap();
    let args = ConfigArgs {
        config: Some(file.path().to_owned()),
        overrides: Vec::new(),
    };
    let mut opened = ConfigFile::open(&args, &[], Role::Gateway).unwrap();

    let mut is_complete = |text: &str, trigger| opened.check_complete(text, trigger).is_ok();
    assert!(!is_complete(FIRST.trim_end(), ReloadTrigger::Interval));
    assert!(is_complete(FIRST.trim_end(), ReloadTrigger::Hangup));
    assert!(!is_complete("", ReloadTrigger::Hangup));
}

#[tokio::test(start_paused = true)]
async fn reload_waits_until_the_file_stops_growing() {
    let gateway = Followed::start(Vec::new());
    let mut text = FIRST.to_owned();
    for port in 1..20 {
        text += &format!("  - c:{port}\n");
        fs::write(&gateway.file, &text).unwrap();
        sleep(SETTLE_TIME / 3).await;
    }
    assert!(!gateway.running.has_changed().unwrap());

    gateway.write(&text).await;
    assert_eq!(gateway.running.borrow().epp.endpoints.len(), 21);

    gateway.write(FIRST).await;
    sleep(SHORTENED_TIME).await;
    assert_eq!(gateway.running.borrow().epp.endpoints.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn reload_keeps_flags_and_restart_only_settings_but_applies_the_rest() {
    let gateway = Followed::start(vec!["gateway.requests=7".to_owned()]);
    let text = "epp: {endpoints: [c:1]}\ngateway: {requests: 9, path_prefix: /llm}\n";
    let findings = gateway.write(text).await;
    assert_eq!(findings.len(), 2);
    assert!(findings[1].contains("a flag or a variable"));
    assert!(findings[0].starts_with("setting gateway.path_prefix"));

    let running = Arc::clone(&gateway.running.borrow());
    assert_eq!(running.epp.endpoints, ["c:1"]);
    assert_eq!(running.gateway.requests_max, 7);
    assert_eq!(running.gateway.path_prefix, "");

    assert!(gateway.write(FIRST).await.is_empty());
}

fn config_with(settings: &[&str]) -> Config {
    let common = ["epp.endpoints=[a:1]", "store.addresses=[s:1]"];
    let overrides = common.iter().chain(settings).map(|setting| {
        let (key, value) = setting.split_once('=').unwrap();
        (key.to_owned(), value.to_owned())
    });
    Sources::new(None, overrides.collect())
        .load(|_: &Config, _| {})
        .unwrap()
}

#[test]
fn only_the_roles_that_read_a_setting_need_a_restart() {
    let started = config_with(&[]);

    for (setting, expected) in [
        ("epp.flow_control.tenant_requests=3", ""),
        ("epp.flow_control.by_cache=true", "epp gateway"),
        ("epp.prefill_endpoints=[p:1]", "gateway"),
        ("epp.endpoints=[candidates]", "ingestor epp gateway"),
        ("scorer.in_flight=3", "scorer gateway"),
        ("store.addresses=[s:1, s:2]", ""),
        ("store.addresses=[t:1]", "store ingestor scorer gateway"),
        ("dashboard=false", "store ingestor scorer epp gateway"),
    ] {
        let edited = config_with(&[setting]);
        let mut restarting = Vec::new();
        for role in [
            Role::Store,
            Role::Ingestor,
            Role::Scorer,
            Role::Epp,
            Role::Gateway,
        ] {
            let readers = SettingsConsumer::all_of(role, &started);
            let mut running = started.clone();
            take_reloadable(&mut running, &edited, &started, readers);
            if !needing_restart(&running, &edited, readers).is_empty() {
                restarting.push(role.name());
            }
        }

        assert_eq!(restarting.join(" "), expected, "{setting}");
    }
}

#[test]
fn helm_chart_restart_rules_match_the_reload_rules() {
    let chart = include_str!("../../../../deploy/chart/files/restarts.json");
    let chart: Value = serde_json::from_str(chart).unwrap();
    let started = config_with(&[]);

    let readers = SettingsConsumer::all_of(Role::Gateway, &started);
    for reader in readers.iter().chain([&SettingsConsumer::StoreClient]) {
        assert_eq!(
            chart["readBy"][format!("{reader:?}")],
            json!(reader.settings())
        );
    }
    for section in json!(started).as_object().unwrap().keys() {
        let is_read = |reader: &SettingsConsumer| reader.settings().contains(&section.as_str());
        assert!(
            readers.iter().any(is_read) || section == "models",
            "{section} has no reader"
        );
    }

    let edited = config_with(&[
        "epp={endpoints: [b:1], prefill_endpoints: [p:1], decode_endpoints: [d:1]}",
        "epp.flow_control={enabled: true, by_cache: true, requests: 1, bytes: 1MiB, timeout: 1s}",
        "epp.flow_control.tenant_requests=1",
        "epp.flow_control.cluster_tenant_requests=1",
        "epp.peers=[{name: eu, url: 'http://eu'}]",
        "epp.read_ttft_header=true",
        "epp.rewrites={chat: {v1: 1}}",
        "epp.ttft_objective=1s",
        "gateway={requests: 1, body_bytes: 1MiB, buffered_bytes: 1MiB}",
        "models=[{name: m}]",
        "scorer.peers=[{name: us, urls: ['us:1']}]",
        "store.peers={1: 's:1'}",
    ]);
    let mut running = started.clone();
    take_reloadable(&mut running, &edited, &started, &[SettingsConsumer::Picker]);

    let reloaded = differences(&started, &running);
    let listed = chart["reloaded"].as_array().unwrap();
    assert_eq!(reloaded.len(), listed.len(), "{reloaded:?}");
    for (setting, section) in reloaded.iter().zip(listed) {
        assert!(is_within(setting, section.as_str().unwrap()), "{setting}");
    }
}
