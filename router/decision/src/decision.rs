//! The seams of the decision: front ends ask through [`Decide`], and say what became of
//! the request through [`ResponseObserver`].

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use router_discovery::Loads;
use router_picker::Load;

use crate::{ModelNameRestorer, Refused};

#[async_trait]
pub trait Decide: Send + Sync + 'static {
    /// Answers before [`RouteRequest::deadline`], with or without scores. While all endpoints are
    /// saturated it may wait longer, for as long as flow control allows. The future may be
    /// dropped at any time: the client has left, or the deadline is well over.
    async fn decide(&self, request: RouteRequest) -> Result<Routed, Refused>;
}

/// Holds a user's text: never log it.
pub struct RouteRequest {
    /// `x-request-id`, or one that was made up.
    pub request_id: String,
    /// Without the query.
    pub path: String,
    pub headers: Headers,
    /// The whole body; `None` where the request has none.
    pub body: Option<Bytes>,
    pub subset: Subset,
    /// When the request's headers came.
    pub arrived: Instant,
    pub deadline: Instant,
}

/// Headers in the order they came, names in lower case. Values are bytes: HTTP does not
/// promise UTF-8.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, Bytes)>);

impl Headers {
    pub fn new<V: Into<Bytes>>(pairs: impl IntoIterator<Item = (String, V)>) -> Self {
        let pairs = pairs.into_iter().map(|(mut name, value)| {
            name.make_ascii_lowercase();
            (name, value.into())
        });
        Self(pairs.collect())
    }

    /// What they take in memory, in bytes: names, values, and 64 for each.
    pub fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 64;
        let entries = self.0.iter();
        entries
            .map(|(name, value)| name.len() + value.len() + ENTRY_BYTES)
            .sum()
    }

    /// The first value of a header that is UTF-8.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name)
            .find_map(|value| std::str::from_utf8(value).ok())
    }

    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let values = self.0.iter().filter(move |(known, _)| known == name);
        values.map(|(_, value)| &value[..])
    }
}

/// The endpoints that the gateway allows for one request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subset {
    Whole,
    /// Only these; empty means none.
    Only(Vec<SubsetEntry>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SubsetEntry {
    pub ip: IpAddr,
    /// `None`: every port of the address.
    pub port: Option<u16>,
}

/// Where a request goes.
pub struct Routed {
    /// First choice, then what to fall back to. Never empty.
    pub endpoints: Vec<SocketAddr>,
    /// What to send instead of the body that came.
    pub body: Option<Bytes>,
    /// Headers for the engine, overwritten if the client sent them.
    pub set_headers: Vec<(&'static str, String)>,
    /// Headers that the engine is not sent, if the client sent them.
    pub remove_headers: Vec<&'static str>,
    /// For the answer, where the engine is asked for another model than the client named.
    pub model_name: Option<ModelNameRestorer>,
    pub observer: Box<dyn ResponseObserver>,
}

/// Learns how a routed request ends. Dropping it without
/// [`finished`](ResponseObserver::finished) means that nobody knows.
pub trait ResponseObserver: Send + Sync {
    /// The response has begun. `served` is the endpoint that the gateway says it
    /// comes from; it may not be the first choice.
    fn responded(&mut self, status: u16, served: Option<SocketAddr>);

    /// Part of the response's body has passed: the first time, a token was made.
    fn progressed(&mut self);

    fn finished(self: Box<Self>, end: End, usage: Option<Usage>);
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The response has passed to its last byte.
    Complete,
    /// The client or the engine left before that.
    Cancelled,
}

/// What the engine says it did, from the response's `usage`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub prompt_tokens: u64,
    /// Tokens of the prompt that were not computed again; `None`: not said.
    pub cached_tokens: Option<u64>,
    pub completion_tokens: u64,
}

/// What a front end knows of the engines that it sends requests to itself.
pub trait EngineStates: Send + Sync + 'static {
    /// Whether an engine serves a model, as far as is known.
    fn serves(&self, engine: &SocketAddr, model: &str) -> bool;

    /// Whether every engine is known to serve a model, which spares a question for each.
    fn all_serve(&self, _model: &str) -> bool {
        false
    }

    /// Whether an engine has failed lately. It is picked only if all others have too.
    fn is_left_out(&self, engine: &SocketAddr) -> bool;
}

/// What engines say of their load.
pub trait SampledLoads: Send + Sync + 'static {
    /// An endpoint's load and when it was sampled; `None`: nothing fresh enough.
    fn sampled(&self, address: &SocketAddr) -> Option<(Load, Instant)>;

    /// Whether an endpoint is so new that its first scrape has not ended.
    fn is_pending(&self, _: &SocketAddr) -> bool {
        false
    }

    /// Whether the last scrape of an endpoint failed to connect.
    fn is_unreachable(&self, _: &SocketAddr) -> bool {
        false
    }

    /// The lowest data-parallel rank behind an address, if the engine says it.
    fn first_rank(&self, _: &SocketAddr) -> Option<u32> {
        None
    }

    /// When the engine's process started, in milliseconds since 1970, if it says so.
    fn process_start_ms(&self, _: &SocketAddr) -> Option<u64> {
        None
    }
}

impl SampledLoads for Loads {
    fn sampled(&self, address: &SocketAddr) -> Option<(Load, Instant)> {
        let engine = self.get(address)?;
        Some((engine.load, engine.sampled_at))
    }

    fn is_pending(&self, address: &SocketAddr) -> bool {
        Loads::is_pending(self, address)
    }

    fn is_unreachable(&self, address: &SocketAddr) -> bool {
        Loads::is_unreachable(self, address)
    }

    fn first_rank(&self, address: &SocketAddr) -> Option<u32> {
        self.get(address)?.first_rank
    }

    fn process_start_ms(&self, address: &SocketAddr) -> Option<u64> {
        self.get(address)?.process_start_ms
    }
}

/// Endpoints are picked by what this picker has sent.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoLoads;

impl SampledLoads for NoLoads {
    fn sampled(&self, _: &SocketAddr) -> Option<(Load, Instant)> {
        None
    }
}
