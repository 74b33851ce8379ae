//! Endpoints: as operators name them, and as requests reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::sync::Arc;

use common_engine::{BaseUrl, EngineLocation};
use common_server::config::host_port;
use common_server::dns::LOOKUP_TIMEOUT;
use futures::future::{BoxFuture, join_all};
use http::Uri;
use tokio::sync::Semaphore;

use crate::PeerSettings;

/// The label for a pod's part in a request. A pod without it serves whole requests.
pub(crate) const ROLE: &str = "llm-d.ai/role";

/// The label for the port at which SGLang's prefill engine meets decode engines.
pub(crate) const BOOTSTRAP_PORT: &str = "sglang.ai/bootstrap-port";

/// The most characters of an invalid endpoint that an error quotes.
const QUOTED_CHARS: usize = 100;

/// One endpoint of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolEndpoint {
    /// `namespace/pod`, or as the file or the operator names it.
    pub name: String,
    /// Where connections go. Endpoints with different URLs may share it.
    pub address: SocketAddr,
    pub url: BaseUrl,
    /// The other nodes of an engine whose ranks run on several. Ingestors may connect to them.
    pub nodes: Vec<IpAddr>,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// Kubernetes' UID of the pod, which tells it from a successor with the same name and address.
    /// Empty if there is none.
    pub pod_uid: String,
    /// Kubernetes is ending the pod, which is still ready. It is drained, and no command ends that drain.
    pub is_terminating: bool,
    /// Set if this is the gateway of another cluster.
    pub peer: Option<Arc<PeerSettings>>,
}

impl PoolEndpoint {
    /// An engine that speaks plain HTTP at this address. An IPv4 address that is
    /// written as IPv6 (`::ffff:10.0.0.1`) becomes IPv4.
    #[must_use]
    pub fn new(name: impl Into<String>, address: SocketAddr) -> Self {
        let address = canonical(address);
        Self {
            name: name.into(),
            address,
            url: BaseUrl::of(address),
            nodes: Vec::new(),
            labels: BTreeMap::new(),
            pod_uid: String::new(),
            is_terminating: false,
            peer: None,
        }
    }

    #[must_use]
    pub fn location(&self) -> EngineLocation {
        EngineLocation {
            address: self.address,
            url: self.url.clone(),
            server_name: None,
        }
    }

    /// Whether two endpoints at one address differ in their path, or are both named by a host.
    pub fn is_other_engine_than(&self, other: &Self) -> bool {
        are_other_engines(&self.url, &other.url)
    }

    /// Whether `id` is this endpoint's name, address or URL.
    pub fn matches_id(&self, id: &str) -> bool {
        is_id_of(id, &self.name, Some(self.address), &self.url)
    }
}

pub(crate) fn are_other_engines(url: &BaseUrl, other: &BaseUrl) -> bool {
    let is_name = |host: &str| host != "localhost" && host.parse::<IpAddr>().is_err();
    let host = url.host();
    let other_host = other.host();

    url.path_prefix != other.path_prefix
        || (host != other_host && is_name(host) && is_name(other_host))
}

pub(crate) fn is_id_of(id: &str, name: &str, address: Option<SocketAddr>, url: &BaseUrl) -> bool {
    // The index names an endpoint `cluster/ip:port`.
    let named_address = id.split_once('/').map_or(id, |(_, address)| address);
    let has_address = address.is_some_and(|address| named_address.parse() == Ok(address));
    name == id || has_address || url.matches_text(id)
}

/// An endpoint as an operator names it: `ip:port`, `host:port`, or a URL with an
/// optional path prefix, each with an optional `=name`. `+host` after the port adds another node of
/// the same engine, and so does `+ip` after the path or the name.
///
/// A host name stands for an endpoint at every address that it resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnresolvedEndpoint {
    name: String,
    url: BaseUrl,
    port: u16,
    /// `None` where the host is a name.
    address: Option<SocketAddr>,
    /// The hosts of [`PoolEndpoint::nodes`].
    nodes: Vec<String>,
    labels: BTreeMap<String, String>,
    peer: Option<Arc<PeerSettings>>,
}

/// The longest endpoint, with its name.
const ENDPOINT_BYTES_MAX: usize = 2048;

/// An endpoint that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("endpoint {0:?} without a port (write host:port, as in 10.0.0.1:8000)")]
    NoPort(String),
    #[error(
        "endpoint {0:?} in a form that is not accepted (write ip:port, [ip]:port, host:port, \
         http://host:port or https://host:port/prefix, each also with =name. An engine's other \
         nodes follow without a port, as in host:port+host+host)"
    )]
    Malformed(String),
}

impl FromStr for UnresolvedEndpoint {
    type Err = EndpointError;

    fn from_str(given: &str) -> Result<Self, EndpointError> {
        parse_endpoint(given).ok_or_else(|| {
            // Hide credentials, so that the error does not leak a password.
            let (user, rest) = match given.rsplit_once('@') {
                Some((_, rest)) => ("USER:PASSWORD@", rest),
                None => ("", given),
            };
            let quoted = user.chars().chain(rest.chars().take(QUOTED_CHARS));
            if lacks_port(given) {
                EndpointError::NoPort(quoted.collect())
            } else {
                EndpointError::Malformed(quoted.collect())
            }
        })
    }
}

fn lacks_port(given: &str) -> bool {
    let location = given.split(['=', '+', '/']).next().unwrap_or_default();
    let host = location.trim().trim_matches(['[', ']']);

    // A number alone is a port without a host.
    let is_name = is_host_name(host) && host.contains(char::is_alphabetic);
    is_name || host.parse::<IpAddr>().is_ok()
}

/// The words after a `+` that could be hosts.
fn hosts_in_name(name: &str) -> impl Iterator<Item = String> {
    name.split('+').skip(1).filter_map(node_host)
}

/// Splits `http://host/v1+worker`. A prefix such as `/a+b` is a real path, but a pasted `/v1` is none.
fn split_workers_after_path(location: &str) -> (&str, Vec<String>) {
    match location.split_once('+') {
        Some((url, _)) if has_path(&host_port::tidy(url)) => split_workers(location, is_ip_address),
        Some((url, _)) if has_path(url) => split_workers(location, |_| true),
        _ => (location, Vec::new()),
    }
}

/// Takes each `+host` off the end of `text` while it `is_worker`.
fn split_workers(mut text: &str, is_worker: fn(&str) -> bool) -> (&str, Vec<String>) {
    let mut workers = Vec::new();
    while let Some((rest, last)) = text.rsplit_once('+').filter(|(rest, _)| !rest.is_empty())
        && let Some(host) = node_host(last).filter(|host| is_worker(host))
    {
        workers.insert(0, host);
        text = rest;
    }
    (text, workers)
}

fn is_ip_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

fn parse_endpoint(given: &str) -> Option<UnresolvedEndpoint> {
    let (location, name) = match given.split_once('=') {
        Some((location, name)) => (location, Some(name)),
        None => (given, None),
    };
    if name == Some("") || given.len() > ENDPOINT_BYTES_MAX {
        return None;
    }

    let (location, after_path) = split_workers_after_path(location);
    let (typed, nodes) = split_nodes(location)?;
    let location = host_port::tidy(typed);
    let mut endpoint = match location.parse() {
        Ok(address) => endpoint_at(address),
        Err(_) => parse_url(&location, typed)?,
    };
    if endpoint.port == 0 {
        return None;
    }

    endpoint.nodes = nodes;
    endpoint.nodes.extend(after_path);
    if let Some(name) = name {
        // A name such as `llama+lora` is valid, so only IP addresses are workers here.
        let (name, after_name) = split_workers(name, is_ip_address);
        name.clone_into(&mut endpoint.name);
        endpoint.nodes.extend(after_name);
    }
    Some(endpoint)
}

/// Splits `host:port+host+host`. In a URL's path, `+` is an ordinary character.
fn split_nodes(location: &str) -> Option<(&str, Vec<String>)> {
    let Some((first, others)) = location
        .split_once('+')
        .filter(|(first, _)| !has_path(first))
    else {
        return Some((location.trim(), Vec::new()));
    };

    let nodes = others.split('+').map(node_host).collect::<Option<_>>()?;
    Some((first.trim(), nodes))
}

fn has_path(url: &str) -> bool {
    url.rsplit("://")
        .next()
        .is_some_and(|rest| rest.contains('/'))
}

fn node_host(text: &str) -> Option<String> {
    let host = text.trim().trim_matches(['[', ']']);
    (host.parse::<IpAddr>().is_ok() || is_host_name(host)).then(|| host.to_owned())
}

fn endpoint_at(address: SocketAddr) -> UnresolvedEndpoint {
    let address = canonical(address);
    UnresolvedEndpoint {
        name: address.to_string(),
        url: BaseUrl::of(address),
        port: address.port(),
        address: Some(address),
        nodes: Vec::new(),
        labels: BTreeMap::new(),
        peer: None,
    }
}

/// Reads a URL or `host:port`. The endpoint is named after `typed`, the operator's own spelling.
fn parse_url(location: &str, typed: &str) -> Option<UnresolvedEndpoint> {
    let (url, default_port) = match location.split_once("://") {
        Some(("http", _)) => (location.to_owned(), Some(80)),
        Some(("https", _)) => (location.to_owned(), Some(443)),
        Some(_) => return None,
        None => (format!("http://{location}"), None),
    };
    let uri: Uri = url.parse().ok()?;
    let url = BaseUrl {
        scheme: uri.scheme()?.clone(),
        authority: uri.authority()?.clone(),
        path_prefix: uri.path().trim_end_matches('/').to_owned(),
    };

    // A user's name and password before the host are not accepted.
    let port = match url.authority.as_str().strip_prefix(url.authority.host())? {
        "" => default_port?,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    let ip: Option<IpAddr> = url.host().parse().ok();
    let is_valid_host = ip.is_some() || is_host_name(url.host());
    if !is_valid_host || uri.query().is_some() {
        return None;
    }

    let without_scheme = typed.split_once("://").map_or(typed, |(_, rest)| rest);
    Some(UnresolvedEndpoint {
        name: without_scheme.trim_end_matches('/').to_owned(),
        port,
        address: ip.map(|ip| canonical(SocketAddr::new(ip, port))),
        url,
        nodes: Vec::new(),
        labels: BTreeMap::new(),
        peer: None,
    })
}

fn is_host_name(host: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !host.is_empty() && host.bytes().all(is_plain)
}

impl UnresolvedEndpoint {
    pub(crate) fn of_peer(self, peer: Arc<PeerSettings>) -> Self {
        Self {
            name: peer.name.clone(),
            peer: Some(peer),
            ..self
        }
    }

    pub(crate) fn is_peer(&self) -> bool {
        self.peer.is_some()
    }

    /// `role` is a value of the label `llm-d.ai/role`.
    #[must_use]
    pub fn with_role(mut self, role: &str, bootstrap_port: Option<u16>) -> Self {
        self.labels.insert(ROLE.to_owned(), role.to_owned());
        if let Some(port) = bootstrap_port {
            self.labels
                .insert(BOOTSTRAP_PORT.to_owned(), port.to_string());
        }
        self
    }

    pub(crate) fn warn_of_worker_in_name(&self) {
        if hosts_in_name(&self.name).next().is_some() {
            tracing::warn!(
                name = self.name,
                "the words after + are a part of this engine's name; write workers right after the port, as \
                 in host:port+worker=name"
            );
        }
    }

    /// Resolves the host to at least one endpoint, within `LOOKUP_TIMEOUT`. The error is `NotFound`
    /// if the resolver works and the name has no address.
    pub(crate) async fn look_up(
        &self,
        resolver: &dyn Resolver,
    ) -> io::Result<Vec<Arc<PoolEndpoint>>> {
        let addresses = match self.address {
            Some(address) => vec![address],
            None => addresses_of(self.url.host(), self.port, resolver).await?,
        };
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no address"));
        }

        let nodes = self.look_up_nodes(resolver).await;
        let endpoint = |address: SocketAddr| {
            Arc::new(PoolEndpoint {
                name: self.name.clone(),
                address: canonical(address),
                url: self.url.clone(),
                nodes: nodes.clone(),
                labels: self.labels.clone(),
                pod_uid: String::new(),
                is_terminating: false,
                peer: self.peer.clone(),
            })
        };
        Ok(addresses.into_iter().map(endpoint).collect())
    }

    /// A node without an address is left out, because the engine may work all the same. Ingestors
    /// report its ranks.
    async fn look_up_nodes(&self, resolver: &dyn Resolver) -> Vec<IpAddr> {
        let lookups = self
            .nodes
            .iter()
            .map(|host| addresses_of(host, self.port, resolver));
        let found = join_all(lookups).await.into_iter().flatten().flatten();

        let nodes: BTreeSet<_> = found.map(|address| address.ip().to_canonical()).collect();
        nodes.into_iter().collect()
    }

    #[must_use]
    pub fn url(&self) -> &BaseUrl {
        &self.url
    }

    pub fn matches_id(&self, id: &str) -> bool {
        self.name == id || self.url.matches_text(id)
    }
}

async fn addresses_of(
    host: &str,
    port: u16,
    resolver: &dyn Resolver,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let found = resolver.look_up(host.to_owned(), port);
    let mut addresses = tokio::time::timeout(LOOKUP_TIMEOUT, found).await??;

    // Prefer IPv4. A name with both families is usually one engine, which may listen on IPv4 only.
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    Ok(addresses)
}

/// Finds the addresses of host names. A name that does not exist has none, which is not an error.
pub trait Resolver: Send + Sync + 'static {
    fn look_up(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;
}

/// A lookup cannot be cancelled, and keeps its thread for as long as DNS is silent. Long prompts need
/// the same 512 blocking threads.
static LOOKUP_THREADS: Semaphore = Semaphore::const_new(128);

/// The machine's own resolver: its hosts file, then DNS.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn look_up(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let permit = LOOKUP_THREADS.acquire().await;
            let lookup = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                (host, port).to_socket_addrs()
            });

            match lookup.await? {
                Ok(found) => Ok(found.collect()),
                Err(error) if is_no_such_name(&error) => Ok(Vec::new()),
                Err(error) => Err(error),
            }
        })
    }
}

fn is_no_such_name(error: &io::Error) -> bool {
    // The standard library keeps only the text of `EAI_NONAME` and `EAI_NODATA`. These are the
    // texts of glibc, musl and macOS.
    const TEXTS: [&str; 4] = [
        "not known",
        "No address associated",
        "Name does not resolve",
        "Name has no usable address",
    ];
    let message = error.to_string();
    TEXTS.iter().any(|text| message.contains(text))
}

/// Converts an IPv4-mapped address (`::ffff:10.0.0.1`) to IPv4, so that an endpoint has the same
/// address in every source.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddr::from((ip, address.port())),
        IpAddr::V6(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &str) -> UnresolvedEndpoint {
        given.parse().expect(given)
    }

    #[test]
    fn endpoint_error_names_a_missing_port() {
        let error = |given: &str| given.parse::<UnresolvedEndpoint>().unwrap_err().to_string();

        for given in ["127.0.0.1", "[::1]", "engine", "engine=a", "a+b", "a/v1"] {
            assert!(error(given).contains("without a port (write"), "{given}");
        }
        for given in ["a:99999", "ftp://a", "./engines.txt", "a:1="] {
            assert!(error(given).contains("is not accepted"), "{given}");
        }
    }

    #[test]
    fn worker_after_a_name_or_a_path_is_understood() {
        for (given, meant) in [
            ("host:8000=big+10.0.0.2", "host:8000+10.0.0.2=big"),
            ("host:8000+one=a+b+[fd00::2]", "host:8000+one+[fd00::2]=a+b"),
            (
                "http://host:8000/v1+one+two=big",
                "http://host:8000+one+two=big",
            ),
            ("http://host:8000/+worker", "http://host:8000+worker"),
        ] {
            assert_eq!(read(given), read(meant));
        }

        let with_prefix = read("https://host/a+b+10.0.0.2");
        assert_eq!(with_prefix.url.path_prefix, "/a+b");
        assert_eq!(with_prefix.nodes, ["10.0.0.2"]);

        for name in ["command-r+", "llama+lora"] {
            assert_eq!(read(&format!("host:8000={name}")).name, name);
        }
    }

    #[test]
    fn addresses_names_and_urls_are_read() {
        for (given, name, url, port) in [
            (
                "10.0.0.1:8000",
                "10.0.0.1:8000",
                "http://10.0.0.1:8000",
                8000,
            ),
            ("[fd00::1]:80=a=b", "a=b", "http://[fd00::1]:80", 80),
            (
                "vllm-0.svc:8000",
                "vllm-0.svc:8000",
                "http://vllm-0.svc:8000",
                8000,
            ),
            ("http://engine/=e", "e", "http://engine", 80),
            ("http://engine/a/v1/=e", "e", "http://engine/a", 80),
            (
                "https://e.example/a/",
                "e.example/a",
                "https://e.example/a",
                443,
            ),
            (
                "https://[fd00::1]:1",
                "[fd00::1]:1",
                "https://[fd00::1]:1",
                1,
            ),
        ] {
            let found = read(given);
            let seen = (found.name.as_str(), found.url.to_string(), found.port);
            assert_eq!(seen, (name, url.to_owned(), port), "{given}");
        }

        assert_eq!(read("https://[fd00::1]:1").url.host(), "fd00::1");
        assert_eq!(read("8000"), read("127.0.0.1:8000"));

        let endpoint = PoolEndpoint::new("e", ([10, 0, 0, 1], 80).into());
        for id in [
            "e",
            "http://10.0.0.1:80/v1",
            "10.0.0.1:80/",
            "default/10.0.0.1:80",
        ] {
            assert!(endpoint.matches_id(id), "{id}");
        }
        assert!(!endpoint.matches_id("http://10.0.0.1:80/other"));
        assert_eq!(read("[::ffff:127.0.0.1]:8000"), read("127.0.0.1:8000"));

        for wrong in [
            "",
            "10.0.0.1",
            "engine",
            "10.0.0.1:0",
            "10.0.0.1:80=",
            "10.0.0.1:99999",
            "ftp://engine:80",
            "http://user:secret@engine:80",
            "http://engine:80?a",
            "http://:80",
            "eng ine:80",
            "eng;ine:80",
        ] {
            let error = wrong.parse::<UnresolvedEndpoint>().expect_err(wrong);
            let error = error.to_string();
            assert!(error.contains("host:port") && !error.contains("secret"));
            assert_eq!(error.contains("PASSWORD@engine"), wrong.contains('@'));
        }
    }

    /// Resolves every name to the same addresses.
    struct Always(Vec<SocketAddr>);

    impl Resolver for Always {
        fn look_up(&self, _: String, _: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
            let found = self.0.clone();
            Box::pin(async move { Ok(found) })
        }
    }

    #[tokio::test]
    async fn multi_node_endpoint_lists_its_worker_nodes_after_the_port() {
        let resolver = Always(vec!["10.0.0.9:8000".parse().unwrap()]);
        for (given, name, nodes) in [
            ("10.0.0.1:8000+10.0.0.2", "10.0.0.1:8000", &["10.0.0.2"][..]),
            (
                "http://10.0.0.1:8000 + worker + [fd00::2]=e",
                "e",
                &["10.0.0.9", "fd00::2"],
            ),
            ("http://10.0.0.1/a+b", "10.0.0.1/a+b", &[]),
        ] {
            let found = read(given).look_up(&resolver).await.unwrap();
            assert_eq!(found[0].name, name);
            assert_eq!(
                Vec::from_iter(found[0].nodes.iter().map(IpAddr::to_string)),
                nodes
            );
        }

        let without_address = read("10.0.0.1:8000+worker");
        let found = without_address.look_up(&Always(Vec::new())).await.unwrap();
        assert!(found[0].nodes.is_empty());
        for wrong in ["10.0.0.1:8000+", "10.0.0.1:8000+10.0.0.2:8000"] {
            let error = wrong.parse::<UnresolvedEndpoint>().expect_err(wrong);
            assert!(error.to_string().contains("without a port"));
        }
    }

    #[tokio::test]
    async fn dual_stack_host_name_resolves_to_ipv4_only() {
        let both = ["[::1]:1", "127.0.0.1:1"].map(|address| address.parse().expect("fine"));
        let found = read("localhost:1").look_up(&Always(both.into())).await;
        let found = found.expect("two addresses");
        assert_eq!((found.len(), found[0].address), (1, both[1]));
        let none = read("localhost:1").look_up(&Always(Vec::new())).await;
        assert!(none.is_err());
    }
}
