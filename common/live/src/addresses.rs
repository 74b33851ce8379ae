//! Turns the configured names of scorers into one gRPC channel for each scorer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_server::access::TokenFile;
use common_server::channel::Dialer;
use common_server::dns::{LOOKUP_INTERVAL, LOOKUP_TIMEOUT};
use common_server::telemetry::inject_current;
use common_server::tls::{ClientTlsPaths, TlsClient};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::transport::{Channel, Endpoint};

const SCORERS_MAX: usize = 64;

/// Names are looked up this often while a scorer is missing.
const LOOKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// TCP and TLS take two round trips, perhaps across an ocean and with a lost packet.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval and timeout of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// With TLS, each address has the host that its certificate must name.
type Addresses = BTreeMap<SocketAddr, Option<String>>;

/// The scorers that a list of names leads to.
#[derive(Debug)]
pub struct ScorerAddresses {
    channels: watch::Sender<Vec<Arc<ScorerChannel>>>,
    by_name: Mutex<Vec<(String, Vec<SocketAddr>)>>,
    tls: ClientTlsPaths,
    /// Made for the first address with TLS.
    tls_client: OnceLock<TlsClient>,
    token: Option<Arc<TokenFile>>,
    cluster: OwnOrPeerCluster,
    is_scorer_missing: Notify,
    is_looked_up: watch::Sender<bool>,
}

/// Where scorers run.
#[derive(Debug)]
pub enum OwnOrPeerCluster {
    Own,
    /// `server_name` replaces the hosts in the check of certificates.
    Peer {
        server_name: Option<String>,
    },
}

/// The way to one scorer. It connects when it is first used.
#[derive(Debug)]
pub struct ScorerChannel {
    pub address: SocketAddr,
    pub is_encrypted: bool,
    pub channel: Channel,
    dialer: Dialer,
    token: Option<Arc<TokenFile>>,
}

/// A configured name, and what is known of it.
struct ResolvedScorerName {
    text: String,
    /// A name keeps its last addresses while its lookup fails.
    addresses: Vec<SocketAddr>,
    is_failing: bool,
}

impl ScorerAddresses {
    /// Follows `names` until `stop`. Each is `host:port`, with `https://` before it for TLS. Scorers with
    /// IP addresses are known at once, and the others after their lookup.
    pub fn follow(
        names: &[String],
        tls: ClientTlsPaths,
        token_file: Option<PathBuf>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let token = token_file.map(|path| TokenFile::new("access.token_file", path));
        Self::follow_in(OwnOrPeerCluster::Own, names, tls, token, stop)
    }

    /// As [`follow`](Self::follow), for any cluster.
    pub fn follow_in(
        cluster: OwnOrPeerCluster,
        names: &[String],
        tls: ClientTlsPaths,
        token: Option<TokenFile>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let addresses = Arc::new(Self {
            channels: watch::Sender::default(),
            by_name: Mutex::default(),
            tls,
            tls_client: OnceLock::new(),
            token: token.map(Arc::new),
            cluster,
            is_scorer_missing: Notify::new(),
            is_looked_up: watch::Sender::default(),
        });

        let names: Vec<_> = names
            .iter()
            .map(|text| ResolvedScorerName::new(text))
            .collect();
        addresses.replace(&names);

        let resolving = Arc::clone(&addresses).resolve(names);
        tokio::spawn(stop.run_until_cancelled_owned(resolving));
        addresses
    }

    /// In the order of their addresses.
    #[must_use]
    pub fn channels(&self) -> Vec<Arc<ScorerChannel>> {
        self.channels.borrow().clone()
    }

    /// Each configured name, with the addresses that it last had.
    #[must_use]
    pub fn by_name(&self) -> Vec<(String, Vec<SocketAddr>)> {
        self.by_name.lock().clone()
    }

    /// A scorer keeps its channel for as long as its address stays.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Arc<ScorerChannel>>> {
        self.channels.subscribe()
    }

    /// Waits until DNS has answered for every name, perhaps that it has no address.
    pub async fn looked_up(&self) {
        let _ = self.is_looked_up.subscribe().wait_for(|is| *is).await;
    }

    /// A scorer cannot be reached, and may have a successor at another address.
    pub(crate) fn look_up_soon(&self) {
        self.is_scorer_missing.notify_one();
    }

    async fn resolve(self: Arc<Self>, mut names: Vec<ResolvedScorerName>) {
        loop {
            let began = Instant::now();
            join_all(names.iter_mut().map(ResolvedScorerName::look_up)).await;
            self.replace(&names);
            if began.elapsed() < LOOKUP_TIMEOUT {
                self.is_looked_up.send_replace(true);
            }

            sleep(LOOKUP_INTERVAL_MIN).await;
            let rest = LOOKUP_INTERVAL - LOOKUP_INTERVAL_MIN;
            let _ = timeout(rest, self.is_scorer_missing.notified()).await;
        }
    }

    fn replace(&self, names: &[ResolvedScorerName]) {
        let listed = |name: &ResolvedScorerName| (name.text.clone(), name.addresses.clone());
        *self.by_name.lock() = names.iter().map(listed).collect();

        let mut addresses = Addresses::new();
        for name in names {
            let (_, tls_host) = split(&name.text);
            for address in &name.addresses {
                addresses.insert(*address, tls_host.map(str::to_owned));
            }
        }

        let old = self.channels();
        let mut channels = Vec::new();
        for (address, host) in addresses.iter().take(SCORERS_MAX) {
            match old.iter().find(|channel| channel.address == *address) {
                Some(kept) => channels.push(Arc::clone(kept)),
                None => channels.extend(self.connect(*address, host.as_deref())),
            }
        }

        let mut pairs = channels.iter().zip(&old);
        if channels.len() == old.len() && pairs.all(|(new, old)| Arc::ptr_eq(new, old)) {
            return;
        }

        tracing::info!(scorers = channels.len(), "scorers known");
        self.channels.send_replace(channels);
    }

    fn connect(&self, address: SocketAddr, tls_host: Option<&str>) -> Option<Arc<ScorerChannel>> {
        let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
            .inspect_err(|error| tracing::error!(scorer = %address, %error, "unusable address"))
            .ok()?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);

        let mut certificate_name = tls_host;
        if let OwnOrPeerCluster::Peer { server_name } = &self.cluster {
            certificate_name = tls_host.map(|host| server_name.as_deref().unwrap_or(host));
            endpoint = endpoint.connect_timeout(PEER_CONNECT_TIMEOUT);

            // An ingress before the scorers routes by the host's name.
            if let Some(Ok(origin)) = tls_host.map(|host| format!("https://{host}").parse()) {
                endpoint = endpoint.origin(origin);
            }
        }

        // No `ReconnectingChannel`: the channel ends when no name has its address, and a refused call must
        // not cost the next `Score` a handshake.
        let dialer = match certificate_name {
            None => Dialer::new(endpoint, None),
            Some(host) => {
                let tls = self
                    .tls_client
                    .get_or_init(|| TlsClient::new(self.tls.clone()));
                Dialer::new(endpoint, Some(tls.clone())).certificate_name(host)
            }
        };
        Some(Arc::new(ScorerChannel {
            address,
            is_encrypted: tls_host.is_some(),
            channel: dialer.connect_lazy(),
            dialer,
            token: self.token.clone(),
        }))
    }
}

impl ScorerChannel {
    /// A channel with a connection of its own, which a load balancer may give to another scorer.
    #[must_use]
    pub fn new_connection(&self) -> Channel {
        self.dialer.connect_lazy()
    }

    /// A request with this process's token and the current trace.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);

        let headers: &mut HeaderMap = request.metadata_mut().as_mut();
        inject_current(headers);
        let token = self.token.as_ref().and_then(|token| token.header());
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        request
    }
}

impl ResolvedScorerName {
    fn new(text: &str) -> Self {
        let (address, _) = split(text);
        Self {
            text: text.to_owned(),
            addresses: address.parse().into_iter().collect(),
            is_failing: false,
        }
    }

    async fn look_up(&mut self) {
        let (name, _) = split(&self.text);
        let found = match timeout(LOOKUP_TIMEOUT, lookup_host(name)).await {
            Ok(Ok(found)) => found.collect(),
            Ok(Err(error)) => {
                if !self.is_failing {
                    tracing::warn!(scorer = name, %error, "the name resolves to no address");
                }
                Vec::new()
            }
            Err(_) => {
                tracing::warn!(scorer = name, "the name could not be looked up in time");
                Vec::new()
            }
        };

        self.is_failing = found.is_empty();
        if !self.is_failing {
            self.addresses = found;
        }
    }
}

/// `host:port` of a configured address, and the host alone if it is under TLS.
fn split(address: &str) -> (&str, Option<&str>) {
    let Some(address) = address.strip_prefix("https://") else {
        return (address.strip_prefix("http://").unwrap_or(address), None);
    };
    (
        address,
        Some(common_server::config::host_port::server_name(address)),
    )
}
