//! Infers the progress and the outcome of a routed request from the incomplete information that Envoy
//! gives.
//!
//! Envoy may be set up to show no response, or no body. It may send the request to a fallback, it
//! cannot repeat a request with other headers, and it closes its stream without a reason. This file
//! turns what Envoy does show into the events that every front end reports.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use common_openai::Usage;
use pool_monitor::{Engine, Outcome};
use router_decision::{End, RequestEvent, ResponseObserver};
use tokio::time::{Instant, Sleep, sleep};

use crate::stream::{Event, MODE_FULL_DUPLEX_STREAMED};

/// A proxy that closes its side of the stream so soon after the request has not waited for a client to leave.
const CLOSED_WITH_REQUEST: Duration = Duration::from_millis(100);

/// What a stream has told of whether its proxy will show the response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ResponseVisibility {
    #[default]
    Unknown,
    /// Envoy has declared that it sends the body.
    Body,
    /// Envoy has declared that it sends no body. It does not say whether it sends the headers.
    NoBody,
    /// The proxy has declared nothing, and has closed its side with the request, like NGINX Gateway Fabric.
    Hidden,
}

impl ResponseVisibility {
    /// `last_message_at` is the time of the request's latest part.
    pub(crate) fn note(&mut self, event: &Event, last_message_at: Instant) {
        *self = match event {
            Event::Protocol(modes) if modes.response_body == MODE_FULL_DUPLEX_STREAMED => {
                Self::Body
            }
            Event::Protocol(_) => Self::NoBody,
            Event::HalfClosed
                if *self == Self::Unknown && last_message_at.elapsed() <= CLOSED_WITH_REQUEST =>
            {
                Self::Hidden
            }
            _ => return,
        };
    }
}

/// Dropping it means that Envoy has closed the stream before the response's end.
pub(crate) struct EnvoyResponseObserver {
    observer: Box<dyn ResponseObserver>,
    /// The first choice and its fallbacks, until Envoy says which endpoint serves the request.
    endpoints: Vec<Arc<Engine>>,
    progress: ResponseStage,
    pub(crate) visibility: ResponseVisibility,
    output_at: Instant,
    /// Kept across the parts of a response, so that a token sets no timer.
    silence_check: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResponseStage {
    NoResponse,
    Responded(u16),
    Finished,
}

impl EnvoyResponseObserver {
    pub(crate) fn new(observer: Box<dyn ResponseObserver>, endpoints: Vec<Arc<Engine>>) -> Self {
        Self {
            observer,
            endpoints,
            progress: ResponseStage::NoResponse,
            visibility: ResponseVisibility::Unknown,
            output_at: Instant::now(),
            silence_check: None,
        }
    }

    /// `served` is the endpoint from which Envoy says that the response comes.
    pub(crate) fn responded(&mut self, status: u16, served: Option<SocketAddr>) {
        if let Some(address) = served {
            let engine = self.engine_at(address);
            self.observer.on(RequestEvent::Forwarded(&engine));
            self.endpoints.clear();
            self.endpoints.push(engine);
        }

        self.output_at = Instant::now();
        self.progress = ResponseStage::Responded(status);
        self.observer.on(RequestEvent::Responded(status));

        // A gateway would find the cause by another try, without the rank or at another engine.
        match status {
            400 => self.observer.on(RequestEvent::RankMayBeRefused),
            404 => self.observer.on(RequestEvent::ModelMayBeMissing),
            _ => {}
        }
    }

    pub(crate) fn progressed(&mut self) {
        self.output_at = Instant::now();
        self.observer.on(RequestEvent::Progressed);
    }

    /// Completes when every engine that may have the response has lost it. The future may be dropped
    /// at any time.
    pub(crate) async fn engine_lost(&mut self) {
        let first_check = || Box::pin(sleep(Engine::SILENCE_CHECKED_AFTER));
        let check = self.silence_check.get_or_insert_with(first_check);

        loop {
            check.as_mut().await;

            // Envoy may reach engines that the picker has never reached.
            let silence = self.output_at.elapsed();
            let is_lost = |engine: &Arc<Engine>| {
                let was_reached = engine.models().is_some() || engine.last_load().is_some();
                was_reached && engine.has_lost_response(silence)
            };
            if silence >= Engine::SILENCE_CHECKED_AFTER && self.endpoints.iter().all(is_lost) {
                return;
            }

            let pause = Engine::SILENCE_CHECKED_AFTER
                .saturating_sub(silence)
                .max(Engine::SILENCE_CHECK_INTERVAL);
            check.as_mut().reset(Instant::now() + pause);
        }
    }

    pub(crate) fn finished(mut self, end: End, usage: Option<Usage>) {
        // A complete response has had its tokens, whether or not Envoy has shown them.
        if end == End::Complete {
            self.observer.on(RequestEvent::PromptComputed);
        }
        self.guess_what_was_hidden();

        self.progress = ResponseStage::Finished;
        self.observer.on(RequestEvent::Finished(end, usage));
    }

    fn guess_what_was_hidden(&mut self) {
        if self.is_response_hidden() {
            self.observer.on(RequestEvent::ResponseHidden);
        } else if self.observer.has_never_seen_response() {
            // Where Envoy shows no responses, the end of a request stands for its first token.
            self.observer.on(RequestEvent::PrefixAssumed);
        }
        if self.progress == ResponseStage::Responded(200) {
            self.observer.on(RequestEvent::BodyHidden);
        }
    }

    /// Whether the request goes on after its stream's end. Otherwise its client has left, or it has a response.
    fn is_response_hidden(&self) -> bool {
        let shows_nothing = match self.visibility {
            ResponseVisibility::Body => false,
            ResponseVisibility::Hidden => true,
            ResponseVisibility::Unknown | ResponseVisibility::NoBody => {
                self.observer.has_never_seen_response()
            }
        };
        shows_nothing && self.progress == ResponseStage::NoResponse
    }

    /// Envoy may have used an endpoint that the decision did not name.
    fn engine_at(&self, address: SocketAddr) -> Arc<Engine> {
        let mut endpoints = self.endpoints.iter();
        match endpoints.find(|engine| engine.id.address == address) {
            Some(engine) => Arc::clone(engine),
            None => Engine::at(address),
        }
    }
}

impl Drop for EnvoyResponseObserver {
    fn drop(&mut self) {
        let end = match self.progress {
            ResponseStage::Finished => return,
            // Envoy closes its stream without a word when a client leaves before the response.
            ResponseStage::NoResponse => RequestEvent::Unobserved(Outcome::Abandoned),
            // The response may well go on, where Envoy shows no body.
            ResponseStage::Responded(..400) => RequestEvent::Unobserved(Outcome::Unknown),
            // The status of an error is its whole result.
            ResponseStage::Responded(400..) => RequestEvent::Abandoned,
        };

        self.guess_what_was_hidden();
        self.observer.on(end);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::envoy::BodySendModes;

    struct Recorder {
        events: Arc<Mutex<Vec<String>>>,
        has_never_seen_response: bool,
    }

    impl ResponseObserver for Recorder {
        fn on(&mut self, event: RequestEvent<'_>) {
            let name = match event {
                RequestEvent::Forwarded(engine) => format!("Forwarded({engine})"),
                RequestEvent::Finished(end, _) => format!("{end:?}"),
                other => format!("{other:?}"),
            };
            self.events.lock().unwrap().push(name);
        }

        fn has_never_seen_response(&self) -> bool {
            self.has_never_seen_response
        }
    }

    #[test]
    fn envoy_response_messages_map_to_request_events() {
        let fallback = "10.0.0.2:1".parse().ok();
        // Whether Envoy has shown any response so far, this response, its end, and the events.
        #[rustfmt::skip]
        let table = [
            (false, None, None, "ResponseHidden Unobserved(Abandoned)"),
            (false, None, Some(End::Cancelled), "ResponseHidden Cancelled"),
            (true, None, None, "Unobserved(Abandoned)"),
            (true, Some((200, None)), None, "Responded(200) BodyHidden Unobserved(Unknown)"),
            (true, Some((200, None)), Some(End::Complete), "Responded(200) PromptComputed BodyHidden Complete"),
            (true, Some((200, None)), Some(End::Cancelled), "Responded(200) BodyHidden Cancelled"),
            (true, Some((400, None)), None, "Responded(400) RankMayBeRefused Abandoned"),
            (true, Some((404, None)), None, "Responded(404) ModelMayBeMissing Abandoned"),
            (true, Some((503, fallback)), None, "Forwarded(10.0.0.2:1) Responded(503) Abandoned"),
        ];

        for (shows_responses, response, end, expected) in table {
            let events = Arc::<Mutex<Vec<String>>>::default();
            let recorder = Recorder {
                events: Arc::clone(&events),
                has_never_seen_response: !shows_responses,
            };

            let mut observer = EnvoyResponseObserver::new(Box::new(recorder), Vec::new());
            if let Some((status, served)) = response {
                observer.responded(status, served);
            }
            match end {
                Some(end) => observer.finished(end, None),
                None => drop(observer),
            }

            assert_eq!(events.lock().unwrap().join(" "), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_end_without_a_response_is_a_cancellation_only_where_responses_are_shown() {
        let (duplex, no_body) = (Some(MODE_FULL_DUPLEX_STREAMED), Some(0));
        // Whether any response was shown so far, the declared mode, the time until the end, and the first event.
        let table = [
            (true, None, 0, "ResponseHidden"),
            (true, None, 500, "Unobserved(Abandoned)"),
            (false, None, 500, "ResponseHidden"),
            (true, duplex, 0, "Unobserved(Abandoned)"),
            (false, duplex, 0, "PrefixAssumed"),
            (true, no_body, 0, "Unobserved(Abandoned)"),
            (false, no_body, 0, "ResponseHidden"),
        ];

        for (row, (shows_responses, mode, millis, expected)) in table.into_iter().enumerate() {
            let events = Arc::<Mutex<Vec<String>>>::default();
            let recorder = Recorder {
                events: Arc::clone(&events),
                has_never_seen_response: !shows_responses,
            };
            let mut observer = EnvoyResponseObserver::new(Box::new(recorder), Vec::new());

            let requested_at = Instant::now();
            if let Some(response_body) = mode {
                let modes = BodySendModes {
                    request_body: MODE_FULL_DUPLEX_STREAMED,
                    response_body,
                };
                observer
                    .visibility
                    .note(&Event::Protocol(modes), requested_at);
            }
            sleep(Duration::from_millis(millis)).await;
            observer.visibility.note(&Event::HalfClosed, requested_at);
            drop(observer);

            assert_eq!(events.lock().unwrap()[0], expected, "row {row}");
        }
    }
}
