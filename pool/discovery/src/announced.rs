//! Engines that publish their events to this process become endpoints of the pool.
//!
//! Any client can connect and announce any address, and endpoints receive prompts. So the
//! connection must come from the announced address, or both addresses must be in trusted networks.

mod remembered;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Instant;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use ipnet::IpNet;

use self::remembered::RememberedEngines;
use crate::PoolControl;

/// A publisher of events that is connected to this process.
#[derive(Debug)]
pub struct ConnectedEventPublisher {
    /// The publisher's name, which is the subject of a refusal.
    pub publisher: String,
    /// The address that the publisher gives for requests. It has not been checked.
    pub address: String,
    /// For each connection, the remote address whose topic named `address`; `None` if the
    /// configuration named it.
    pub named_by: Vec<Option<IpAddr>>,
}

/// Why an announced engine gets no requests, as the texts of a finding.
#[derive(Debug)]
pub struct RefusedAnnouncement {
    pub publisher: String,
    pub seen: String,
    pub expected: String,
    pub advice: String,
}

/// Keeps the announced endpoints of a pool up to date.
pub struct AnnouncedEngines {
    pool: PoolControl,
    trusted: Vec<IpNet>,
    remembered: RememberedEngines,
    /// The publishers that the previous update refused.
    refused: BTreeSet<String>,
    reporter: FindingReporter,
}

impl AnnouncedEngines {
    /// The engines are remembered in `file` across restarts.
    pub async fn load(pool: PoolControl, trusted: Vec<IpNet>, file: Option<PathBuf>) -> Self {
        Self {
            remembered: RememberedEngines::load(file, &trusted).await,
            pool,
            trusted,
            refused: BTreeSet::new(),
            reporter: FindingReporter::default(),
        }
    }

    /// Replaces the pool's announced endpoints. `silent_hosts` are the remote addresses of the
    /// connections that have published nothing yet.
    ///
    /// Returns the refusals that are new since the previous update.
    pub async fn update(
        &mut self,
        announcements: &[ConnectedEventPublisher],
        silent_hosts: &[IpAddr],
    ) -> Vec<RefusedAnnouncement> {
        let now = Instant::now();
        let refused_before = std::mem::take(&mut self.refused);
        let mut new_refusals = Vec::new();
        let mut engines = Vec::new();

        for announcement in announcements {
            match verified_address(announcement, &self.trusted) {
                Ok(engine) => {
                    let named_by = &announcement.named_by;
                    self.remembered
                        .remember(engine, named_by, &self.trusted, now);
                    engines.push(engine);
                }
                Err(refusal) => {
                    self.refused.insert(refusal.publisher.clone());
                    if !refused_before.contains(&refusal.publisher) {
                        new_refusals.push(refusal);
                    }
                }
            }
        }
        engines.extend(self.remembered.engines_behind(silent_hosts, now));
        self.pool.announce(engines);

        self.reporter
            .set(Vec::from_iter(self.diagnose_silent(silent_hosts)));
        self.remembered.save().await;
        new_refusals
    }

    /// The finding for silent connections whose hosts have no known engine.
    fn diagnose_silent(&self, silent_hosts: &[IpAddr]) -> Option<Finding> {
        let listed_hosts: BTreeSet<IpAddr> = self
            .pool
            .list()
            .iter()
            .map(|listed| listed.endpoint.address.ip())
            .collect();
        let unknown_hosts: Vec<_> = silent_hosts
            .iter()
            .filter(|host| !listed_hosts.contains(host) && !self.remembered.has_host(**host))
            .collect();

        let first = unknown_hosts.first()?;
        let count = unknown_hosts.len();
        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::EngineUnannounced,
            subject: "announced endpoints".to_owned(),
            seen: format!(
                "{count} engines are connected and silent, one from {first}; they get no requests"
            ),
            expected: "an event, whose topic has the engine's address".to_owned(),
            fix:
                "send each engine a prompt of a block or more directly, or name it with --endpoint"
                    .to_owned(),
        })
    }
}

/// The publisher's address for requests, if its announcement can be trusted.
fn verified_address(
    announcement: &ConnectedEventPublisher,
    trusted: &[IpNet],
) -> Result<SocketAddr, RefusedAnnouncement> {
    let Ok(address) = announcement.address.parse::<SocketAddr>() else {
        return Err(RefusedAnnouncement {
            publisher: announcement.publisher.clone(),
            seen: format!("an engine that announces {:?}", announcement.address),
            expected: "an IP address and the port that takes requests".to_owned(),
            advice: "set the engine's topic to kv@IP:PORT@MODEL, or name it with --endpoint"
                .to_owned(),
        });
    };

    let ip = address.ip().to_canonical();
    let is_allowed =
        |host: &Option<IpAddr>| host.is_none_or(|host| may_announce(host, ip, trusted));
    if announcement.named_by.iter().any(is_allowed) {
        return Ok(address);
    }

    let hosts: BTreeSet<String> = announcement
        .named_by
        .iter()
        .flatten()
        .map(ToString::to_string)
        .collect();
    let hosts = Vec::from_iter(hosts).join(", ");
    Err(RefusedAnnouncement {
        publisher: announcement.publisher.clone(),
        seen: format!("{hosts} announces an engine at {address}"),
        expected: format!("a connection from {ip}; requests are not sent there"),
        advice: "if that is right, list the networks of both addresses in epp.announced_networks"
            .to_owned(),
    })
}

/// Whether a connection from `host` may announce an engine at `engine_ip`.
fn may_announce(host: IpAddr, engine_ip: IpAddr, trusted: &[IpNet]) -> bool {
    let is_trusted = |ip| trusted.iter().any(|network| network.contains(&ip));
    let engine_ip = engine_ip.to_canonical();
    host == engine_ip || (is_trusted(host) && is_trusted(engine_ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publisher(address: &str, named_by: &[Option<&str>]) -> ConnectedEventPublisher {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        ConnectedEventPublisher {
            publisher: format!("c/{address}#0"),
            address: address.to_owned(),
            named_by: named_by.iter().map(|by| by.map(ip)).collect(),
        }
    }

    #[test]
    fn an_engine_announces_only_itself() {
        let allowed =
            |address, by: &[Option<&str>]| verified_address(&publisher(address, by), &[]).is_ok();

        assert!(allowed("10.0.0.1:8000", &[Some("10.0.0.1")]));
        assert!(allowed("[::ffff:10.0.0.1]:8000", &[Some("10.0.0.1")]));
        // Somebody else names it too, which changes nothing.
        assert!(allowed(
            "10.0.0.1:8000",
            &[Some("10.0.0.9"), Some("10.0.0.1")]
        ));
        // The settings name it.
        assert!(allowed("10.0.0.1:8000", &[None]));

        assert!(!allowed("10.0.0.1:8000", &[Some("10.0.0.9")]));
        assert!(!allowed("127.0.0.1:8000", &[Some("10.0.0.9")]));
        assert!(!allowed("10.0.0.1", &[Some("10.0.0.1")]));

        let refused = verified_address(&publisher("10.0.0.1:8000", &[Some("10.0.0.9")]), &[]);
        let advice = refused.expect_err("another address").advice;
        assert!(advice.contains("epp.announced_networks"), "{advice}");
        assert!(!advice.contains("10.0.0"), "{advice}");
    }

    #[test]
    fn announcing_another_address_requires_both_in_trusted_networks() {
        let trusted = ["10.0.0.0/24", "10.244.0.0/16"].map(|network| network.parse().unwrap());
        let allowed =
            |address, by| verified_address(&publisher(address, &[Some(by)]), &trusted).is_ok();
        assert!(allowed("10.244.1.7:8000", "10.0.0.9"));
        assert!(!allowed("10.244.1.7:8000", "192.168.0.9"));
        assert!(!allowed("127.0.0.1:8000", "10.0.0.9"));
        assert!(!allowed("169.254.169.254:80", "10.0.0.9"));
    }
}
