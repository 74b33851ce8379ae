//! How a front end reports what becomes of a request.

use std::sync::Arc;

use common_openai::{End, RefusedKind, Usage};
use pool_monitor::{Attempt, Engine, Outcome, PromptProfile};

/// Observes a routed request to its end. Dropping it before the end is
/// [`RequestEvent::Abandoned`].
pub trait ResponseObserver: Send + Sync {
    /// Events after the one that ends the request are ignored.
    fn on(&mut self, event: RequestEvent<'_>);

    /// Ends the request, and releases its guards.
    fn finished(mut self: Box<Self>, end: End, usage: Option<Usage>) {
        self.on(RequestEvent::Finished(end, usage));
    }

    /// Takes the attempt at the current engine. The caller then decides what the attempt says about
    /// the engine's health, and later events say nothing about it.
    fn take_attempt(&mut self) -> Option<Attempt> {
        None
    }

    /// Whether the request should stop waiting at the current engine, and go to another one.
    fn has_timed_out(&self) -> bool {
        false
    }

    /// For a late retry: orders engines of this cluster by what the request would cost there now.
    fn rank_again(&self, _engines: &mut [Arc<Engine>]) {}

    /// Whether the prefix is still pending, and no front end has ever shown this picker a response.
    fn has_never_seen_response(&self) -> bool {
        false
    }

    /// For a front end that tells its client.
    fn explanation(&self) -> RoutingExplanation {
        RoutingExplanation::default()
    }
}

/// What happens to a routed request. The request begins at the decision's first choice.
#[derive(Debug, Clone, Copy)]
pub enum RequestEvent<'a> {
    /// The front end sends the request to `engine` now. Another engine than the first choice is told
    /// of the prefill engine only if it needs one.
    Sending {
        engine: &'a Arc<Engine>,
        names_rank: bool,
    },
    /// A proxy has sent the request to this engine, with all its headers.
    Forwarded(&'a Arc<Engine>),
    /// The client gets an answer that this engine has given to an earlier try.
    AnsweredBy(&'a Arc<Engine>),
    /// The engine's health is judged from now on, and by this prompt. Without a prompt, the engine is
    /// not timed.
    NewAttempt(Option<PromptProfile>),
    /// The request may be sent without its rank, so a success does not show that the engine takes it.
    RankOptional,

    /// A prefill engine has computed the prompt. The tokens that it was predicted to hold, and those
    /// that it reports as cached, stand for the request's.
    Prefilled {
        engine: &'a Arc<Engine>,
        predicted: Option<u32>,
        cached: Option<u64>,
    },
    /// No other engine helps with the prompt after all.
    TransferDropped,
    /// This prefill engine has computed the prompt, and has not said where its blocks are. The current
    /// engine may find them in a shared store.
    PrefilledUnannounced(&'a Arc<Engine>),

    /// The response has begun with this status, or its stream has had an error with this status.
    Responded(u16),
    /// The client has a stream's head with status 200, although the request may still go to another
    /// engine. A refusal, or the client's leaving, then ends a response with that status.
    StreamOpened,
    /// A part of the response's body has passed. The first part marks the first token.
    Progressed,
    /// The front end answers with an error of its own.
    Failed(RefusedKind),

    /// The engine may have lost the model.
    ModelMayBeMissing,
    /// The engine may have refused the request because it named a rank.
    RankMayBeRefused,
    /// The engine has computed the prompt, although no token may have been shown.
    PromptComputed,
    /// The engine probably holds the prompt. This says nothing about its health or its speed.
    PrefixAssumed,
    /// A proxy sends the request on, and will show nothing of its response. The engine probably holds the
    /// prompt soon, and the request counts as load until the engine's metrics can show it.
    ResponseHidden,
    /// The front end will show no more of a successful response's body.
    BodyHidden,

    /// Ends the request, which is then counted, reported to scorers and logged.
    Finished(End, Option<Usage>),
    /// Ends a request that the client or the front end has given up. It is reported, and not logged.
    Abandoned,
    /// Ends a request whose result is unknown, so nothing is reported. The outcome is that of its
    /// attempt.
    Unobserved(Outcome),
}

/// Why a request goes where it does, in the words of `kvatlas why`.
#[derive(Debug, Default)]
pub struct RoutingExplanation {
    pub reason: &'static str,
    pub mode: &'static str,
    pub prompt_tokens: u32,
    /// At each of [`Routed::endpoints`](crate::Routed::endpoints).
    pub reusable_tokens: Vec<u32>,
}
