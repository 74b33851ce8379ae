//! A real Envoy: configured, started, and killed when dropped.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, bail};
use loadtest_testbed::{Log, Server, Testbed, eventually, free_ports, loopback};

use crate::gateway::programs::wait_for_ok;
use crate::gateway::{Client, GatewaySetup, Programs, get};

const GATEWAY: &str = include_str!("../../../../../testdata/envoy/gateway.yaml");
const ORIGINAL_DST: &str = include_str!("../../../../../testdata/envoy/pool-original-dst.yaml");
const OVERRIDE_HOST: &str = include_str!("../../../../../testdata/envoy/pool-override-host.yaml");

/// The setting of a picker that Envoy asks without TLS.
pub(crate) const PLAIN_PICKER: &str = "epp.serve.tls=false";

/// How Envoy finds the endpoint that the picker named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnvoyClusterKind {
    /// By the header alone; Envoy knows no endpoints.
    OriginalDst,
    /// Among the endpoints that Envoy knows; a list is tried in order.
    OverrideHost,
}

/// A running Envoy.
#[derive(Debug)]
pub struct Envoy {
    pub server: Server,
    /// The listener that asks the picker.
    pub inference: SocketAddr,
    /// The listener without a picker.
    pub plain: SocketAddr,
    admin: SocketAddr,
    /// Fields: `test` (the header `x-test`), `status`, `details`, `upstream`, `attempts`,
    /// `metadata`, `request_id`.
    pub access_log: Log,
}

impl Envoy {
    /// Returns when Envoy is ready.
    pub async fn start(
        programs: &Programs,
        setup: &GatewaySetup,
        picker_port: u16,
        bed: &Testbed,
    ) -> Result<Self> {
        let folder = bed.folder();
        let addresses = free_ports().await?.map(loopback);
        let [inference, plain, admin] = addresses;
        let (file, access_log) = (folder.join("envoy.yaml"), folder.join("access.log"));
        let configuration = configuration(setup, picker_port, addresses, &access_log)?;
        std::fs::write(&file, configuration)?;
        let options = "--disable-hot-restart --concurrency 1 --log-level warning \
                       --file-flush-interval-msec 50 --config-path";
        let mut server = bed.program("envoy", &programs.envoy()?, inference);
        server.args(options.split(' ')).args([file.display()]);
        server.spawn()?;

        wait_for_ok(&mut server, admin, || get("admin", "/ready")).await?;
        Ok(Self {
            server,
            inference,
            plain,
            admin,
            access_log: Log::new(access_log),
        })
    }

    /// Returns when Envoy considers the picker healthy.
    pub async fn picker_is_healthy(&self) -> Result<()> {
        let name = "cluster.picker.membership_healthy";
        let path = format!("/stats?filter=^{name}$");
        eventually("a healthy picker", async || {
            let answer = Client::once(self.admin, get("admin", &path)).await?;
            let text = answer.text();
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            let healthy: u64 = value
                .with_context(|| format!("no {name}"))?
                .trim()
                .parse()?;
            Ok((healthy == 1).then_some(()))
        })
        .await
    }
}

fn configuration(
    setup: &GatewaySetup,
    picker_port: u16,
    [inference, plain, admin]: [SocketAddr; 3],
    access_log: &Path,
) -> Result<String> {
    let engines: Vec<_> = setup
        .manifests
        .endpoints
        .iter()
        .chain(&setup.peers)
        .map(host)
        .collect();
    let subset = setup.subset.iter().map(|engine| format!("\"{engine}\""));
    let subset: Vec<_> = subset.collect();
    let trust = setup.certificates.as_ref().map(|folder| {
        let file = folder.join("tls.crt");
        format!("validation_context: {{trusted_ca: {{filename: {file:?}}}}}")
    });
    let pool = match setup.pool {
        EnvoyClusterKind::OriginalDst => ORIGINAL_DST,
        EnvoyClusterKind::OverrideHost => OVERRIDE_HOST,
    };
    let values = [
        ("POOL", pool.trim_end().to_owned()),
        ("INFERENCE_PORT", inference.port().to_string()),
        ("PLAIN_PORT", plain.port().to_string()),
        ("ADMIN_PORT", admin.port().to_string()),
        ("PICKER_PORT", picker_port.to_string()),
        ("PICKER_TRUST", trust.unwrap_or_default()),
        ("MAKES_REQUEST_IDS", setup.makes_request_ids.to_string()),
        ("ACCESS_LOG", access_log.display().to_string()),
        ("ENGINES", engines.join(", ")),
        ("SUBSET", subset.join(", ")),
    ];
    if setup.settings.iter().any(|setting| setting == PLAIN_PICKER) {
        let template = without_tls(GATEWAY).context("the template has no TLS for the picker")?;
        return filled(&template, &values);
    }
    filled(GATEWAY, &values)
}

/// The template without the TLS of the picker's cluster.
fn without_tls(template: &str) -> Option<String> {
    let (before, tls) = template.split_once("      transport_socket:\n")?;
    let (_, after) = tls.split_once("@PICKER_TRUST@\n")?;
    Some(format!("{before}{after}"))
}

fn host(engine: &SocketAddr) -> String {
    let (ip, port) = (engine.ip(), engine.port());
    format!(
        "{{endpoint: {{address: {{socket_address: {{address: \"{ip}\", port_value: {port}}}}}}}}}"
    )
}

/// Replaces `@NAME@`; a value may hold names too, if they come later in the list.
fn filled(template: &str, values: &[(&str, String)]) -> Result<String> {
    let mut text = template.to_owned();
    for (name, value) in values {
        let place = format!("@{name}@");
        if !text.contains(&place) && *name != "PICKER_TRUST" {
            bail!("the template has no {place}");
        }
        text = text.replace(&place, value);
    }
    let is_placeholder =
        |text: &&str| !text.is_empty() && text.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    if let Some(place) = text.split('@').skip(1).find(is_placeholder) {
        bail!("nothing to put in place of @{place}@");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::{Manifests, PickingMode};

    #[test]
    fn envoy_template_has_every_placeholder_filled() {
        let engines = ["127.0.0.1:1", "[::1]:2"].map(|address| address.parse().unwrap());
        let ports = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        for pool in [
            EnvoyClusterKind::OriginalDst,
            EnvoyClusterKind::OverrideHost,
        ] {
            let setup = GatewaySetup::new(pool, Manifests::new(&engines, PickingMode::Load));
            let text = configuration(&setup, 9002, ports, Path::new("/a")).unwrap();
            assert!(text.contains("port_value: 9002"), "{text}");
            assert!(text.contains("address: \"::1\""), "{text}");
            assert!(!text.contains("@P"), "{text}");
        }
    }

    #[test]
    fn envoy_uses_tls_unless_the_picker_is_plaintext() {
        let ports = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let mut setup = GatewaySetup::new(
            EnvoyClusterKind::OriginalDst,
            Manifests::new(&[], PickingMode::Load),
        );
        for (settings, tls) in [(vec![], 1), (vec![PLAIN_PICKER.to_owned()], 0)] {
            setup.settings = settings;
            let text = configuration(&setup, 9002, ports, Path::new("/a")).unwrap();
            assert_eq!(text.matches("UpstreamTlsContext").count(), tls, "{text}");
            assert!(text.contains("http2_protocol_options"), "{text}");
        }
    }

    #[test]
    fn template_placeholder_and_value_must_match() {
        let values = [("A", "1".to_owned())];
        assert_eq!(filled("x @A@", &values).unwrap(), "x 1");
        assert!(filled("x @A@ @B@", &values).is_err());
        assert!(filled("nothing", &values).is_err());
    }
}
