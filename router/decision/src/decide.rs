//! The interface for front ends: they ask through [`Decide`], and report the request's outcome
//! through [`ResponseObserver`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use router_monitor::Engine;

use crate::{ClusterHop, ResponseObserver, ScoreError, Transfers};
use router_openai::{Headers, ModelNameRestorer, Refused, RefusedKind};

#[async_trait]
pub trait Decide: Send + Sync + 'static {
    /// Answers before [`RouteRequest::deadline`], with or without scores. While all endpoints are
    /// saturated it may wait longer, for as long as flow control allows. The future may be
    /// dropped at any time: the client has left, or the deadline is well over.
    async fn decide(&self, request: RouteRequest) -> Result<Routed, Refused>;

    /// Reports a request that the front end has refused without asking.
    fn refused(&self, _request_id: &str, _kind: RefusedKind) {}

    /// [`Scorers::sample_keys`](crate::Scorers::sample_keys), for a gateway's peers.
    async fn sample_keys(&self, _after: u64) -> Result<Bytes, ScoreError> {
        Err(ScoreError::NoScorer)
    }
}

/// Holds a user's text: never log it.
pub struct RouteRequest {
    /// `x-request-id`, or a generated id.
    pub request_id: String,
    /// Without the query.
    pub path: String,
    pub headers: Headers,
    /// The whole body; `None` where the request has none.
    pub body: Option<Bytes>,
    /// Stands for the prompt of the body.
    pub tokens: Option<TokenPrompt>,
    pub subset: Subset,
    /// `None`: the headers name tenant and priority.
    pub client: Option<KnownClient>,
    /// When the request's headers came.
    pub arrived: Instant,
    pub deadline: Instant,
}

/// A prompt that a scheduler has tokenised.
pub struct TokenPrompt {
    /// 32 bits each, little-endian.
    pub ids_le: Bytes,
    pub cache_salt: Option<String>,
}

/// What the front end knows of a client from its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownClient {
    /// Equal for the clients that share a tenant's turn and limit in flow control.
    pub tenant: u64,
    /// `None`: that of the model.
    pub priority: Option<i32>,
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

impl SubsetEntry {
    /// Parses `ip`, `[ip]`, `ip:port` or `[ip]:port`. An IPv4-mapped address becomes IPv4.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Some(Self {
                ip: address.ip().to_canonical(),
                port: Some(address.port()),
            });
        }
        let bare = text.strip_prefix('[').and_then(|ip| ip.strip_suffix(']'));
        let ip: IpAddr = bare.unwrap_or(text).parse().ok()?;
        Some(Self {
            ip: ip.to_canonical(),
            port: None,
        })
    }
}

/// Where a request goes.
pub struct Routed {
    /// First choice, then what to fall back to. Never empty.
    pub endpoints: Vec<Arc<Engine>>,
    /// The model that the engine is asked for; empty where none was read.
    pub model: String,
    /// Replaces the request's body.
    pub body: Option<Bytes>,
    /// `None`: no other engine helps with the prompt, unless a header says so.
    pub transfers: Option<Box<Transfers>>,
    /// The body has a client's own hand-over. The first engine that gets it may free its blocks, and
    /// a second one would then read another prompt's.
    pub is_single_use: bool,
    /// Headers for the engine, overwritten if the client sent them.
    pub set_headers: Vec<(&'static str, String)>,
    /// Headers that the engine is not sent, if the client sent them.
    pub remove_headers: Vec<&'static str>,
    /// Set if the model was renamed: restores the client's name in the response.
    pub model_name: Option<ModelNameRestorer>,
    /// Also without peers, because one may appear before a retry. `None`: no peer gets the request.
    pub crossing: Option<ClusterHop>,
    pub observer: Box<dyn ResponseObserver>,
}
