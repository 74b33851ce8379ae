//! The response's half, and the ends of streams.

use super::*;

#[test]
fn observer_is_notified_before_the_last_message_is_sent() {
    let usage = br#"data: {"usage":{"prompt_tokens":3,"completion_tokens":2}}"#;
    let mut stream = routed(b"abc");

    assert!(matches!(
        stream.on(response_head(false))[..],
        [
            Action::Responded(200, None),
            Action::Send(MessageToEnvoy::ResponseHeaders {
                served: None,
                is_resized: false
            })
        ]
    ));

    assert!(matches!(
        stream.on(response_body(usage, false))[..],
        [
            Action::Progressed,
            Action::Send(MessageToEnvoy::ResponseBody { .. })
        ]
    ));

    assert!(matches!(
        stream.on(response_body(b"", true))[..],
        [
            Action::Finished(End::Complete, Some(_)),
            Action::Send(MessageToEnvoy::ResponseBody { .. }),
            Action::Close
        ]
    ));

    assert!(stream.on(Event::Reset).is_empty());
}

#[test]
fn a_response_ends_at_its_headers_or_trailers_too() {
    let at_headers = routed(b"").on(response_head(true));
    assert!(matches!(
        at_headers[..],
        [
            Action::Responded(..),
            Action::Finished(End::Complete, None),
            Action::Send(_),
            Action::Close
        ]
    ));

    let mut stream = routed(b"");
    stream.on(response_head(false));
    let at_trailers = stream.on(Event::ResponseTrailers);

    assert!(matches!(
        at_trailers[..],
        [
            Action::Finished(End::Complete, None),
            Action::Send(MessageToEnvoy::ResponseTrailers),
            Action::Close
        ]
    ));
}

#[test]
fn a_reset_before_the_last_message_is_a_cancel() {
    let mut stream = routed(b"");
    stream.on(response_head(false));
    let actions = stream.on(Event::Reset);
    assert!(shape(&actions).starts_with("[Finished(Cancelled"));
    let early = routed(b"").on(Event::Reset);
    assert!(shape(&early).starts_with("[Finished(Cancelled"));
    let deciding = deciding(b"").on(Event::Reset);
    assert!(matches!(deciding[..], [Action::Close]));
}

#[test]
fn response_completes_at_its_headers_if_envoy_sends_no_bodies() {
    for leave in [Event::Reset, Event::HalfClosed] {
        let mut stream = stream();
        stream.on(Event::Protocol(BodySendModes {
            request_body: 4,
            response_body: 0,
        }));
        stream.on(head(true));
        stream.on(decided(None));
        stream.on(response_head(false));
        let actions = stream.on(leave);
        assert!(shape(&actions).starts_with("[Finished(Complete"));
    }
}

#[test]
fn early_reset_has_no_outcome_if_envoy_sends_no_response_bodies() {
    let mut stream = stream();
    stream.on(Event::Protocol(BodySendModes {
        request_body: 4,
        response_body: 0,
    }));
    stream.on(head(true));
    stream.on(decided(None));
    let actions = stream.on(Event::Reset);
    assert!(matches!(actions[..], [Action::Forget, Action::Close]));
}

#[test]
fn half_close_without_a_response_closes_the_stream_without_an_outcome() {
    let after = routed(b"").on(Event::HalfClosed);
    assert!(matches!(after[..], [Action::Forget, Action::Close]));
    let mut stream = deciding(b"");
    assert!(stream.on(Event::HalfClosed).is_empty());
    let sent = stream.on(decided(None));
    assert!(matches!(sent[2..], [Action::Forget, Action::Close]));
}

#[test]
fn a_response_of_the_gateway_itself_passes_without_a_request() {
    let mut lone = stream();
    assert!(matches!(
        lone.on(response_head(false))[..],
        [Action::Send(MessageToEnvoy::ResponseHeaders { .. })]
    ));
    assert!(matches!(
        lone.on(response_body(b"no healthy upstream", true))[..],
        [
            Action::Send(MessageToEnvoy::ResponseBody { .. }),
            Action::Close
        ]
    ));

    let mut early = deciding(b"abc");
    assert!(matches!(
        early.on(response_head(false))[..],
        [Action::Send(_)]
    ));
    assert!(early.on(decided(None)).is_empty());
    assert!(early.on(request_body(b"abc", true)).is_empty());
}

#[test]
fn refusal_after_routing_is_ignored() {
    let mut stream = routed(b"");
    let late = Event::Refused(Refused::new(RefusedKind::Deadline, ""));
    assert!(stream.on(late).is_empty());
    assert!(!stream.on(response_head(false)).is_empty());
}

#[test]
fn shutdown_refuses_pending_requests_and_aborts_responses() {
    let waiting = deciding(b"").on(Event::Stopped);
    assert!(shape(&waiting).contains("kind: Unavailable"));

    let mut stream = routed(b"");
    stream.on(response_head(false));
    let cut = stream.on(Event::Stopped);
    assert!(matches!(
        cut[..],
        [
            Action::Finished(End::Cancelled, None),
            Action::Fail(ProtocolViolation::Stopped)
        ]
    ));
}

#[test]
fn the_answer_names_the_model_as_the_client_did() {
    let mut stream = deciding(b"abc");
    let Event::Decided(Ok(mut route)) = decided(None) else {
        unreachable!("a route");
    };
    route.model_name = Some(ModelNameRestorer::new("q-next", "q"));
    stream.on(Event::Decided(Ok(route)));

    let headers = stream.on(response_head(false));
    assert!(matches!(
        headers[..],
        [
            _,
            Action::Send(MessageToEnvoy::ResponseHeaders {
                is_resized: true,
                ..
            })
        ]
    ));

    let mut body = Vec::new();
    for (part, last) in [(&br#"data: {"mod"#[..], false), (br#"el":"q-next"}"#, true)] {
        for action in stream.on(response_body(part, last)) {
            if let Action::Send(MessageToEnvoy::ResponseBody { bytes, .. }) = action {
                body.extend_from_slice(&bytes);
            }
        }
    }
    assert_eq!(body, br#"data: {"model":"q"}"#);
}

#[test]
fn the_events_of_a_stream_decide_how_it_has_ended() {
    for (events, last, expected) in [
        ("data: [DONE]\n\n", Event::Reset, "[Finished(Complete"),
        (
            "data: [DONE]\n\n",
            Event::EngineLost,
            "[Finished(Complete, None), Send(ResponseBody(0",
        ),
        (
            "data: {\"error\":{}}\n\n",
            response_body(b"", true),
            "[Finished(Failed(Error(500))",
        ),
        (
            "",
            Event::EngineLost,
            "[Finished(Failed(Silent), None), Send(ResponseBody(",
        ),
        (
            "data: {",
            Event::EngineLost,
            "[Finished(Failed(Silent), None), Send(Immediate(",
        ),
    ] {
        let mut stream = routed(b"");
        stream.on(response_head(false));
        stream.on(response_body(b"data: {}\n\n", false));
        stream.on(response_body(events.as_bytes(), false));

        let actions = shape(&stream.on(last));
        assert!(actions.starts_with(expected), "{actions}");
    }
}
