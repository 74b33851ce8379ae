//! Decides who may call by the caller's address: this machine, and the hosts that the settings name.
//! Every other caller is told how to be admitted. Most callers are programs, so the operator is told
//! too, by a finding.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::origin::is_over_loopback;
use super::refusals::Refusal;
use super::{Denied, Hosts};
use crate::finding::{Finding, FindingKind, FindingReporter, Level};
use crate::listener::ConnectionPeerIdentity;

/// The refused addresses that a finding names.
const STRANGERS_MAX: usize = 8;

/// Shorter than the alert's delay, so that one scan of the network pages nobody.
const STRANGER_TTL: Duration = Duration::from_secs(60);

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// What an [`Allowlist`] protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Api,
    /// The calls of the APIs that need the right to administer.
    Administration,
    ExtProc,
    Events,
    /// The port of a gateway that adds an API key of its own, and checks none.
    Gateway,
    /// The sample of block keys at a gateway without API keys.
    KeySample,
}

impl Scope {
    /// Follows "may not".
    fn action(self) -> &'static str {
        match self {
            Self::Api => "call this KVAtlas process",
            Self::Administration => {
                "change this store's members, the pool or the index's endpoints"
            }
            Self::ExtProc => "call this picker's ext_proc port",
            Self::Events => "send KV events to this process, because it is no engine of the pool",
            Self::Gateway => {
                "use this gateway, which adds its own API key to requests and checks none"
            }
            Self::KeySample => "read this gateway's sample of block keys",
        }
    }

    fn remedy(self, caller: IpAddr) -> String {
        let allow = |list: &str| {
            format!(
                "start this process with `--allow {list}={caller}`, or list that address or its \
                 network in the setting access.networks.{list}"
            )
        };

        match self {
            Self::Api => allow("api"),
            Self::ExtProc => allow("ext_proc"),
            Self::Events => allow("events"),
            Self::Gateway | Self::KeySample => {
                format!("{}. API keys in gateway.keys do too", allow("gateway"))
            }
            Self::Administration => format!(
                "list an operator's network, such as {}, in this process's setting \
                 epp.operator_networks, or a store node in store.peers. Commands also work at \
                 localhost on this process's machine",
                ipnet::IpNet::from(caller)
            ),
        }
    }
}

/// A caller that no setting names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} may not {}. To admit it, {}", self.describe(), scope.action(), scope.remedy(*address))]
pub struct Stranger {
    scope: Scope,
    address: IpAddr,
}

impl Stranger {
    fn describe(&self) -> String {
        if self.address.is_loopback() {
            format!(
                "{} (a proxy, or a request for another host name than localhost)",
                self.address
            )
        } else {
            self.address.to_string()
        }
    }
}

/// The hosts that may use one [`Scope`], beside this machine. Clones share the list.
#[derive(Clone, Debug)]
pub struct Allowlist(Option<Arc<Restriction>>);

#[derive(Debug)]
struct Restriction {
    scope: Scope,
    hosts: Vec<Hosts>,
    /// When each was last refused.
    strangers: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl Allowlist {
    pub const EVERYBODY: Self = Self(None);

    /// Needs a runtime.
    #[must_use]
    pub fn new(scope: Scope, hosts: Vec<Hosts>) -> Self {
        let restriction = Arc::new(Restriction {
            scope,
            hosts,
            strangers: Mutex::default(),
        });
        tokio::spawn(report_strangers(Arc::downgrade(&restriction)));
        Self(Some(restriction))
    }

    #[must_use]
    pub fn admits(&self, caller: IpAddr) -> bool {
        is_over_loopback(caller) || self.lists(caller)
    }

    /// For a server without the layer of [`AllowedClients`](super::AllowedClients). A refusal is
    /// counted, logged and reported. `path` is for the log.
    pub fn check(&self, caller: SocketAddr, path: &str) -> Result<(), Stranger> {
        if is_over_loopback(caller.ip()) {
            return Ok(());
        }

        self.check_listed(caller.ip()).inspect_err(|stranger| {
            let refusal = Refusal {
                denied: &Denied::Stranger(*stranger),
                connection: Some(&ConnectionPeerIdentity::new(Some(caller))),
                credentials: None,
                path,
            };
            refusal.record();
        })
    }

    /// Takes a caller out of the finding, because something else has admitted it.
    pub fn withdraw_refusal(&self, caller: IpAddr) {
        if let Some(restriction) = &self.0 {
            restriction.strangers.lock().remove(&caller.to_canonical());
        }
    }

    /// Unlike [`Self::check`], makes no exception for loopback, and does not log.
    pub(super) fn check_listed(&self, caller: IpAddr) -> Result<(), Stranger> {
        match &self.0 {
            Some(restriction) if !restriction.lists(caller) => Err(restriction.refuse(caller)),
            _ => Ok(()),
        }
    }

    /// Whether the list has this host name.
    pub(super) fn has_name(&self, name: &str) -> bool {
        let mut hosts = self.0.iter().flat_map(|restriction| &restriction.hosts);
        hosts.any(|hosts| hosts.has_name(name))
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.is_none()
    }

    fn lists(&self, caller: IpAddr) -> bool {
        let restriction = self.0.as_ref();
        restriction.is_none_or(|restriction| restriction.lists(caller))
    }
}

impl Restriction {
    fn lists(&self, caller: IpAddr) -> bool {
        let caller = caller.to_canonical();
        self.hosts.iter().any(|hosts| hosts.contains(caller))
    }

    fn refuse(&self, caller: IpAddr) -> Stranger {
        let address = caller.to_canonical();
        let mut strangers = self.strangers.lock();
        if strangers.len() < STRANGERS_MAX || strangers.contains_key(&address) {
            strangers.insert(address, Instant::now());
        }

        Stranger {
            scope: self.scope,
            address,
        }
    }

    /// Names the callers that were refused lately, and that would be refused again.
    fn finding(&self) -> Option<Finding> {
        let mut strangers = self.strangers.lock();
        strangers.retain(|address, at| at.elapsed() < STRANGER_TTL && !self.lists(*address));
        let first = *strangers.keys().next()?;

        let addresses: Vec<_> = strangers.keys().map(ToString::to_string).collect();
        let mut seen = format!("{} may not {}", addresses.join(", "), self.scope.action());
        let unresolved = Vec::from_iter(self.hosts.iter().flat_map(Hosts::unresolved_names));
        if !unresolved.is_empty() {
            seen += &format!("; DNS has no address for {}", unresolved.join(", "));
        }

        let subject = match self.scope {
            Scope::Api => "callers of the API",
            Scope::Administration => "operators and store nodes",
            Scope::ExtProc => "callers of ext_proc",
            Scope::Events => "senders of KV events",
            Scope::Gateway => "clients of the gateway",
            Scope::KeySample => "readers of the sample of block keys",
        };
        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::CallerRefused,
            subject: subject.to_owned(),
            seen,
            expected: "callers on this machine, or on hosts that the settings name".to_owned(),
            fix: format!("if that caller is yours, {}", self.scope.remedy(first)),
        })
    }
}

/// Runs until the list is dropped.
async fn report_strangers(restriction: Weak<Restriction>) {
    let findings = FindingReporter::default();

    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let Some(restriction) = restriction.upgrade() else {
            return;
        };

        match restriction.finding() {
            Some(finding) => findings.set(vec![finding]),
            None => findings.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::HostEntry;

    fn hosts(text: &str) -> Hosts {
        Hosts::new(HostEntry::split(text).unwrap())
    }

    fn from(ip: &str) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), 1)
    }

    fn reported(allowlist: &Allowlist) -> Option<String> {
        let finding = allowlist.0.as_ref().unwrap().finding();
        finding.map(|finding| finding.seen)
    }

    #[tokio::test]
    async fn allowlist_admits_this_machine_and_its_hosts_only() {
        let allowlist = Allowlist::new(Scope::Events, vec![hosts("10.0.0.0/24"), hosts("fd00::1")]);

        for (caller, is_admitted) in [
            ("127.0.0.1", true),
            ("::1", true),
            ("10.0.0.9", true),
            ("::ffff:10.0.0.9", true),
            ("fd00::1", true),
            ("10.0.1.9", false),
            ("fd00::2", false),
            ("127.0.0.6", false),
        ] {
            let caller = from(caller);
            assert_eq!(allowlist.admits(caller.ip()), is_admitted, "{caller}");
            assert_eq!(
                allowlist.check(caller, "/").is_ok(),
                is_admitted,
                "{caller}"
            );
            assert!(Allowlist::EVERYBODY.check(caller, "/").is_ok());
        }
    }

    #[tokio::test]
    async fn refusal_names_the_caller_and_the_setting_that_admits_it() {
        for (scope, remedy) in [
            (Scope::Api, "`--allow api=10.0.0.9`"),
            (Scope::ExtProc, "`--allow ext_proc=10.0.0.9`"),
            (Scope::Events, "access.networks.events"),
            (Scope::Gateway, "access.networks.gateway"),
            (Scope::KeySample, "access.networks.gateway"),
            (Scope::Administration, "epp.operator_networks"),
        ] {
            let refused = Allowlist::new(scope, Vec::new()).check(from("::ffff:10.0.0.9"), "/");

            let message = refused.unwrap_err().to_string();
            assert!(message.starts_with("10.0.0.9 may not "), "{message}");
            assert!(message.contains(remedy), "{message}");
        }
    }

    #[tokio::test]
    async fn refusal_finding_names_a_listed_host_without_an_address() {
        let allowlist = Allowlist::new(Scope::Api, vec![hosts("schedular.invalid")]);

        assert!(allowlist.check(from("10.0.0.9"), "/").is_err());

        let seen = reported(&allowlist).unwrap();
        assert!(seen.ends_with("no address for schedular.invalid"), "{seen}");
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_finding_is_bounded_and_ends_with_its_cause() {
        let listed = Hosts::default();
        let allowlist = Allowlist::new(Scope::Api, vec![listed.clone()]);
        let refuse = |number: u8| {
            allowlist
                .check(([10, 0, 0, number], 1).into(), "/")
                .is_err()
        };

        assert!((1..=255).all(refuse));
        let seen = reported(&allowlist).unwrap();
        assert_eq!(seen.matches("10.0.0.").count(), STRANGERS_MAX, "{seen}");

        listed.replace(HostEntry::split("10.0.0.0/29").unwrap());
        let seen = reported(&allowlist).unwrap();
        assert!(seen.starts_with("10.0.0.8 may not"), "{seen}");

        tokio::time::advance(STRANGER_TTL).await;
        assert_eq!(reported(&allowlist), None);
    }
}
