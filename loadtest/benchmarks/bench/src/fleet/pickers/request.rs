//! The front end of the studies: hands one request to a picker, and reports what becomes of it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common_openai::{Headers, RefusalResponse, Refused, Usage};
use router_decision::{
    Decide as _, Decider, End, PREFILL_HEADER, RequestEvent, ResponseObserver, RouteRequest,
    Routed, Subset,
};
use tokio::time::Instant;

use super::pool::{number_at, number_in};

pub(crate) const BYTES_PER_TOKEN: usize = 4;

/// The time for a decision, without its wait in the queue.
const DEADLINE: Duration = Duration::from_secs(5);

/// A request for a completion, or for a chat completion.
pub(crate) struct SimulatedRequest {
    /// Unique among the requests that the pickers have.
    pub(crate) number: usize,
    pub(crate) model: String,
    /// The length of the prompt that the engine makes of `text`.
    pub(crate) tokens: u32,
    /// Made by [`text_of`].
    pub(crate) text: Vec<u8>,
    /// Where the messages before the last one end in `text`, in order. Empty for a plain completion.
    pub(crate) message_ends: Vec<usize>,
    pub(crate) session_id: Option<u64>,
    pub(crate) is_streamed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Send(Destination),
    Refuse { retry_after: Duration },
}

/// The engines of one request, by their numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) engine: usize,
    /// The engine that computes the prompt instead.
    pub(crate) prefill: Option<usize>,
    /// The engine from which the prefix is fetched.
    pub(crate) source: Option<usize>,
}

pub(super) struct DecidedRequest {
    pub(super) number: usize,
    pub(super) decision: Decision,
    pub(super) in_flight: Option<InFlightRequestObservers>,
}

/// A request at an engine. Dropping it abandons the request.
pub(super) struct InFlightRequestObservers {
    /// One for each picker that the request has passed.
    observers: Vec<Box<dyn ResponseObserver>>,
    is_streamed: bool,
    usage: Usage,
}

impl Destination {
    pub(crate) fn engine(engine: usize) -> Self {
        Self {
            engine,
            ..Self::default()
        }
    }

    fn of(routed: &Routed) -> Self {
        let mut headers = routed.set_headers.iter();
        let prefill = headers.find(|(name, _)| *name == PREFILL_HEADER);
        let transfers = routed.transfers.as_ref();
        let source = transfers.and_then(|transfers| transfers.source.as_ref());

        Self {
            engine: number_at(routed.endpoints[0].id.address),
            prefill: prefill.map(|(_, address)| number_in(address)),
            source: source.map(|source| number_at(source.engine.id.address)),
        }
    }
}

/// The text of a token. The first five million tokens differ in their text.
pub(crate) fn text_of(token: u32) -> [u8; BYTES_PER_TOKEN] {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+-";
    // A prompt without any of these would be taken for an image in base64.
    const SEPARATORS: &[u8] = b" !#$%&'()*,.;<>?@^|~";

    let separator = SEPARATORS[(token >> 18) as usize % SEPARATORS.len()];
    let digit = |shift: u32| DIGITS[(token >> shift) as usize % DIGITS.len()];
    [digit(0), digit(6), digit(12), separator]
}

/// Asks `picker`, and then the first picker of the peer that it may choose. A cluster has `pickers`.
pub(super) async fn decide(
    deciders: Arc<[Arc<Decider>]>,
    mut picker: usize,
    pickers: usize,
    prompt: SimulatedRequest,
) -> DecidedRequest {
    let number = prompt.number;
    let mut in_flight = InFlightRequestObservers::new(&prompt);
    let mut headers = Vec::from_iter(prompt.session_id.map(|id| ("x-session-id", id.to_string())));
    let (path, body) = path_and_body(prompt);

    loop {
        let request = route_request(number, path, &headers, body.clone());
        let routed = match deciders[picker].decide(request).await {
            Ok(routed) => routed,
            Err(refused) => return refusal(number, &refused, in_flight),
        };

        let chosen = &routed.endpoints[0];
        let Some((peer, hop)) = chosen.peer().zip(routed.cluster_hop.as_ref()) else {
            let counted_tokens = u64::from(routed.observer.explanation().prompt_tokens);
            let is_whole = counted_tokens >= in_flight.usage.prompt_tokens;
            assert!(is_whole, "the picker has not read the prompt as text");

            let decision = Decision::Send(Destination::of(&routed));
            in_flight.observers.push(routed.observer);
            return DecidedRequest {
                number,
                decision,
                in_flight: Some(in_flight),
            };
        };

        headers.extend(hop.headers(peer, 0));
        picker = number_at(chosen.id.address) * pickers;
        in_flight.observers.push(routed.observer);
    }
}

fn path_and_body(prompt: SimulatedRequest) -> (&'static str, Bytes) {
    let SimulatedRequest {
        model,
        text,
        message_ends,
        is_streamed,
        ..
    } = prompt;
    let head = format!(r#"{{"model":"{model}","stream":{is_streamed},"#);
    if message_ends.is_empty() {
        let pieces = [head.as_bytes(), br#""prompt":""#, &text, br#""}"#];
        return ("/v1/completions", pieces.concat().into());
    }

    // The picker tells only the first answer from the user's opening.
    let mut pieces = vec![
        head.as_bytes(),
        br#""messages":[{"role":"user","content":""#,
    ];
    let mut start = 0;
    for end in message_ends {
        pieces.extend([&text[start..end], br#""},{"role":"assistant","content":""#]);
        start = end;
    }
    pieces.extend([&text[start..], br#""}]}"#]);
    ("/v1/chat/completions", pieces.concat().into())
}

fn route_request(
    number: usize,
    path: &str,
    headers: &[(&str, String)],
    body: Bytes,
) -> RouteRequest {
    let headers = headers.iter().cloned();
    let now = Instant::now();
    RouteRequest {
        request_id: number.to_string(),
        path: path.to_owned(),
        headers: Headers::new(headers.map(|(name, value)| (name.to_owned(), value))),
        body: Some(body),
        tokens: None,
        subset: Subset::Whole,
        client: None,
        arrived: now,
        deadline: now + DEADLINE,
    }
}

/// A picker that has passed the request on sees the peer's status.
fn refusal(
    number: usize,
    refused: &Refused,
    in_flight: InFlightRequestObservers,
) -> DecidedRequest {
    let response = RefusalResponse::from(refused);
    for mut observer in in_flight.observers {
        observer.on(RequestEvent::Responded(response.status));
        observer.finished(End::Complete, None);
    }

    let mut headers = response.headers.iter();
    let retry_after = headers.find(|(name, _)| *name == "retry-after");
    let Some(seconds) = retry_after.and_then(|(_, seconds)| seconds.parse().ok()) else {
        panic!("the router refuses a study's request for good: {refused}");
    };

    let retry_after = Duration::from_secs(seconds);
    DecidedRequest {
        number,
        decision: Decision::Refuse { retry_after },
        in_flight: None,
    }
}

impl InFlightRequestObservers {
    fn new(prompt: &SimulatedRequest) -> Self {
        Self {
            observers: Vec::new(),
            is_streamed: prompt.is_streamed,
            usage: Usage {
                prompt_tokens: prompt.tokens.into(),
                cached_tokens: None,
                completion_tokens: 0,
            },
        }
    }

    pub(super) fn first_token(&mut self, cached_tokens: u32) {
        self.usage.cached_tokens = Some(cached_tokens.into());
        if self.is_streamed {
            self.begin_response();
        }
    }

    pub(super) fn last_token(mut self, reply_tokens: u32) {
        if !self.is_streamed {
            self.begin_response();
        }

        self.usage.completion_tokens = reply_tokens.into();
        for observer in self.observers {
            observer.finished(End::Complete, Some(self.usage));
        }
    }

    fn begin_response(&mut self) {
        for observer in &mut self.observers {
            observer.on(RequestEvent::Responded(200));
            observer.on(RequestEvent::Progressed);
        }
    }
}
