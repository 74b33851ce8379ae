//! Spans of requests, and the W3C trace context that joins those of several processes.

use std::collections::HashMap;
use std::task::{Context, Poll};

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request};
use tower::{Layer, Service};
use tracing::instrument::{Instrument, Instrumented};
use tracing::{Span, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The target of request spans. The log omits them unless `telemetry.log_level` names it, so they
/// cost nothing without traces.
pub const SPANS: &str = "kvatlas_spans";

/// The span of an incoming request, as a child of the caller's span.
pub fn request_span(path: &str, headers: &HeaderMap) -> Span {
    let span = info_span!(target: SPANS, "request", otel.name = path, otel.kind = "server");
    adopt_parent(&span, |name| headers.get(name)?.to_str().ok());
    span
}

/// Makes `span` a child of the caller's span, if the request's headers name one.
pub fn adopt_parent<'h>(span: &Span, header: impl Fn(&str) -> Option<&'h str>) {
    if span.is_disabled() {
        return;
    }

    let sent: HashMap<String, String> = ["traceparent", "tracestate"]
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), header(name)?.to_owned())))
        .collect();
    if !sent.is_empty() {
        let parent =
            opentelemetry::global::get_text_map_propagator(|propagator| propagator.extract(&sent));
        // This fails only where no traces are configured, and then there is no parent.
        let _ = span.set_parent(parent);
    }
}

/// Adds the current span's trace context to the headers of an outgoing request.
pub fn inject_current(headers: &mut HeaderMap) {
    let span = Span::current();
    if span.is_disabled() {
        return;
    }

    let mut fields = HashMap::new();
    opentelemetry::global::get_text_map_propagator(|propagator| {
        propagator.inject_context(&span.context(), &mut fields);
    });

    for (name, value) in fields {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::try_from(value)) {
            headers.insert(name, value);
        }
    }
}

/// A layer that runs each request in its [`request_span`].
#[derive(Clone, Copy, Debug)]
pub struct TraceContextLayer;

impl<S> Layer<S> for TraceContextLayer {
    type Service = TracedService<S>;

    fn layer(&self, inner: S) -> TracedService<S> {
        TracedService(inner)
    }
}

#[derive(Clone, Debug)]
pub struct TracedService<S>(S);

impl<S: Service<Request<B>>, B> Service<Request<B>> for TracedService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Instrumented<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let span = request_span(request.uri().path(), request.headers());
        self.0.call(request).instrument(span)
    }
}
