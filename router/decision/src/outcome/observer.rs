//! How a front end reports what becomes of a request.

use std::net::SocketAddr;
use std::sync::Arc;

use router_monitor::{Attempt, Engine};
use router_openai::{RefusedKind, Usage};

/// Observes a routed request to its end. If it is dropped without
/// [`finished`](ResponseObserver::finished), the outcome is unknown.
pub trait ResponseObserver: Send + Sync {
    /// The response has begun. `served` is the endpoint that the gateway says it
    /// comes from; it may not be the first choice.
    fn responded(&mut self, status: u16, served: Option<SocketAddr>);

    /// A part of the response's body has passed. The first call marks the first token.
    fn progressed(&mut self);

    /// For a front end that sends requests itself: the request goes to `engine` now. If the observer
    /// is dropped before a response, the client has left.
    fn sending(&mut self, _engine: &Arc<Engine>, _names_rank: bool) {}

    /// The attempt at the engine of [`sending`](Self::sending). A front end that takes it decides
    /// what the attempt says about the engine.
    fn attempt(&mut self) -> Option<&mut Option<Attempt>> {
        None
    }

    /// A prefill engine has computed the prompt. The tokens that it was predicted to hold, and those
    /// that it reports, stand for the request's.
    fn prefilled(&mut self, _predicted: Option<u32>, _cached: Option<u64>) {}

    /// No other engine helps with the prompt after all.
    fn sending_plain(&mut self) {}

    /// The request may be sent without its rank, so a success does not show that the engine takes it.
    fn may_omit_rank(&mut self) {}

    /// The front end ends the request with an error of its own.
    fn failed(&mut self, _kind: RefusedKind) {}

    /// For a front end that tells its client.
    fn explanation(&self) -> Explanation {
        Explanation::default()
    }

    fn finished(self: Box<Self>, end: End, usage: Option<Usage>);
}

/// Why a request goes where it does, in the words of `kvatlas why`.
#[derive(Debug, Default)]
pub struct Explanation {
    pub reason: &'static str,
    pub mode: &'static str,
    pub prompt_tokens: u32,
    /// At each of [`Routed::endpoints`].
    pub reusable_tokens: Vec<u32>,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The response has passed to its last byte.
    Complete,
    /// The client or the engine left before that.
    Cancelled,
}
