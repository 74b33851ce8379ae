//! Sets of hosts, as settings name them: by address, by network or by host name.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use parking_lot::RwLock;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::sync::watch;

use super::is_loopback;
use crate::dns::{LOOKUP_INTERVAL, addresses_of};

/// How soon a name without an answer is looked up again. Its host may only be starting.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One entry of a list of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostEntry {
    Network(IpNet),
    /// In lower case, and without the dot of the root.
    Name(String),
}

/// The messages say what is wanted, as all errors of settings do.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostEntryError {
    #[error(
        "an address, a network or a host name without a port in the place of {0:?}, such as \
         10.0.0.7, 10.0.0.0/24 or scheduler.internal. Everybody is 0.0.0.0/0 and '::/0'"
    )]
    Unreadable(String),
    #[error(
        "the host {host} or the network {network} in the place of {0}",
        host = .0.addr(), network = .0.trunc()
    )]
    Ambiguous(IpNet),
}

impl HostEntry {
    /// All addresses of both versions of IP.
    pub fn everybody() -> impl Iterator<Item = Self> {
        let networks = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
        networks.into_iter().map(Self::Network)
    }

    /// The host of another process's `host:port` or URL. `None` for a loopback address, which would
    /// also admit the callers behind a proxy on this machine.
    #[must_use]
    pub fn of_address(address: &str) -> Option<Self> {
        let uri: Uri = address.parse().ok()?;
        let host = uri.host()?.trim_matches(['[', ']']);
        host.parse().ok().filter(|_| !is_loopback(host))
    }

    /// For `#[serde(deserialize_with)]`. An element may have several entries, between commas or blanks.
    pub fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Self>>, D::Error> {
        let Some(texts) = Option::<Vec<String>>::deserialize(deserializer)? else {
            return Ok(None);
        };

        let mut entries = Vec::new();
        for text in texts {
            entries.extend(Self::split(&text).map_err(de::Error::custom)?);
        }
        Ok(Some(entries))
    }

    /// The entries of a text, between commas or blanks. There is at least one.
    pub fn split(text: &str) -> Result<Vec<Self>, HostEntryError> {
        let parts = text.split(',').flat_map(str::split_whitespace);
        let entries = parts.map(str::parse).collect::<Result<Vec<_>, _>>()?;
        if entries.is_empty() {
            return Err(HostEntryError::Unreadable(text.to_owned()));
        }
        Ok(entries)
    }
}

impl FromStr for HostEntry {
    type Err = HostEntryError;

    fn from_str(text: &str) -> Result<Self, HostEntryError> {
        if let Ok(network) = text.parse::<IpNet>() {
            if network != network.trunc() {
                return Err(HostEntryError::Ambiguous(network));
            }
            return Ok(Self::Network(network));
        }

        match text.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) if !ip.is_unspecified() => Ok(Self::Network(ip.to_canonical().into())),
            _ if is_host_name(text) => Ok(Self::Name(plain_name(text))),
            _ => Err(HostEntryError::Unreadable(text.to_owned())),
        }
    }
}

impl fmt::Display for HostEntry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(formatter),
            Self::Name(name) => name.fmt(formatter),
        }
    }
}

impl Serialize for HostEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The resolver would read a mistyped address, such as `10.1`, as another one. So the last label
/// must have a letter.
fn is_host_name(text: &str) -> bool {
    let name = plain_name(text);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);

    let last_label = name.rsplit('.').next().unwrap_or_default();
    name.split('.').all(is_label) && last_label.bytes().any(|byte| byte.is_ascii_alphabetic())
}

fn plain_name(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// A set of hosts. Names are looked up in the background, so no check waits for DNS. Clones share
/// the set.
#[derive(Clone, Debug, Default)]
pub struct Hosts(Arc<RwLock<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    networks: Vec<IpNet>,
    /// The lookups of a name end when its receiver is dropped.
    names: BTreeMap<String, watch::Receiver<Vec<IpAddr>>>,
}

impl Hosts {
    /// Needs a runtime if an entry is a name.
    #[must_use]
    pub fn new(entries: impl IntoIterator<Item = HostEntry>) -> Self {
        let hosts = Self::default();
        hosts.replace(entries);
        hosts
    }

    /// A name that stays keeps its addresses.
    pub fn replace(&self, entries: impl IntoIterator<Item = HostEntry>) {
        let mut current = self.0.write();
        let mut next = Entries::default();

        for entry in entries {
            match entry {
                HostEntry::Network(network) => next.networks.push(network),
                HostEntry::Name(name) => {
                    let known = current.names.get(&name).cloned();
                    next.names
                        .entry(name)
                        .or_insert_with_key(|name| known.unwrap_or_else(|| follow_name(name)));
                }
            }
        }
        *current = next;
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let entries = self.0.read();
        let mut of_names = entries.names.values();
        entries.networks.iter().any(|network| network.contains(&ip))
            || of_names.any(|addresses| addresses.borrow().contains(&ip))
    }

    /// The names that admit no other host, because DNS has given them no address.
    pub(super) fn unresolved_names(&self) -> Vec<String> {
        let entries = self.0.read();
        let names = entries.names.iter();
        let unresolved = names.filter(|(_, addresses)| addresses.borrow().is_empty());
        unresolved.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.0.read().names.contains_key(&plain_name(name))
    }
}

fn follow_name(name: &str) -> watch::Receiver<Vec<IpAddr>> {
    let (addresses, receiver) = watch::channel(Vec::new());
    let name = name.to_owned();
    tokio::spawn(async move { keep_current(&addresses, || addresses_of(&name)).await });
    receiver
}

/// A failed lookup proves nothing, so known hosts stay admitted while DNS is away. Loopback addresses
/// are left out, as in [`HostEntry::of_address`].
async fn keep_current<F>(addresses: &watch::Sender<Vec<IpAddr>>, mut look_up: impl FnMut() -> F)
where
    F: Future<Output = Vec<IpAddr>>,
{
    while !addresses.is_closed() {
        let found = look_up().await;
        if found.is_empty() {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }

        let found = found.iter().map(IpAddr::to_canonical);
        addresses.send_replace(found.filter(|ip| !ip.is_loopback()).collect());
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn host_entries_are_read_as_people_type_them() {
        let read = HostEntry::split(" 10.0.0.7, 10.1.0.0/16 [fd00::1],Envoy-1.Internal. ::/0,");

        let read: Vec<_> = read.unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(
            read.join(" "),
            "10.0.0.7/32 10.1.0.0/16 fd00::1/128 envoy-1.internal ::/0"
        );
    }

    #[test]
    fn host_entry_that_could_be_misread_is_an_error() {
        for text in [
            "",
            "*",
            "*.internal",
            "0.0.0.0",
            "10.1",
            "10.0.0.256",
            "10.0.0.1-9",
            "10.0.0.0/33",
            "10.0.0.7:8000",
            "http://envoy",
        ] {
            let error = HostEntry::split(text).unwrap_err();
            assert_eq!(error, HostEntryError::Unreadable(text.to_owned()));
        }

        let error = HostEntry::split("10.0.0.7/8").unwrap_err().to_string();
        assert!(
            error.contains("host 10.0.0.7 or the network 10.0.0.0/8"),
            "{error}"
        );
    }

    #[test]
    fn process_address_gives_its_host_unless_that_is_loopback() {
        for (address, expected) in [
            ("10.0.0.1:7400", Some("10.0.0.1/32")),
            ("[fd00::1]:7400", Some("fd00::1/128")),
            ("https://Scorers.svc:50051", Some("scorers.svc")),
            ("127.0.0.1:7400", None),
            ("[::1]:7400", None),
            ("localhost:7400", None),
        ] {
            let host = HostEntry::of_address(address).map(|host| host.to_string());
            assert_eq!(host.as_deref(), expected, "{address}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn named_host_follows_its_address_and_outlasts_an_outage_of_dns() {
        let (dns, answer) = watch::channel(Vec::new());
        let (addresses, current) = watch::channel(Vec::new());
        let look_up = move || ready(answer.borrow().clone());
        let lookups = tokio::spawn(async move { keep_current(&addresses, look_up).await });

        for (answer, expected) in [
            (&["10.0.0.1"][..], "10.0.0.1"),
            (&[], "10.0.0.1"),
            (&["::ffff:10.0.0.2", "127.0.1.1"], "10.0.0.2"),
        ] {
            dns.send_replace(answer.iter().copied().map(ip).collect());
            tokio::time::sleep(LOOKUP_INTERVAL * 2).await;
            assert_eq!(*current.borrow(), [ip(expected)], "{answer:?}");
        }

        drop(current);
        lookups.await.unwrap();
    }
}
