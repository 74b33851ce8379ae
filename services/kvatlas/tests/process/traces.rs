//! Spans of both paths at a collector that speaks OTLP.

use std::sync::{Arc, Mutex};

use loadtest_testbed::Role;
use loadtest_testbed::blocking::RunningKvatlas;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::gateway::engine;
use crate::programs::{curl, prepare, start};
use crate::publisher::{Engine, settled};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CALLER: &str = "b7ad6b7169203331";

/// Spans with the names of their services.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource in request.into_inner().resource_spans {
            let attributes = resource.resource.unwrap_or_default().attributes;
            let service = attributes.iter().find(|pair| pair.key == "service.name");
            let service = format!("{:?}", service.expect("a name").value);
            let spans = resource
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans);
            let spans = spans.map(|span| (service.clone(), span));
            self.0.lock().expect("no panic").extend(spans);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Serves as long as the runtime lives; returns its URL.
    fn start(&self, runtime: &Runtime) -> String {
        let _entered = runtime.enter();
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().expect("valid")).expect("a port");
        let url = format!("http://{}", incoming.local_addr().expect("bound"));
        let service = TraceServiceServer::new(self.clone());
        let server = tonic::transport::Server::builder().add_service(service);
        runtime.spawn(server.serve_with_incoming(incoming));
        url
    }

    fn named(&self, name: &str) -> Span {
        self.of_service("", name)
    }

    fn of_service(&self, service: &str, name: &str) -> Span {
        let spans = self.0.lock().expect("no panic");
        let mut of_service = spans.iter().filter(|(known, _)| known.contains(service));
        let found = of_service.find(|(_, span)| span.name == name);
        let names: Vec<_> = spans.iter().map(|(of, span)| (of, &span.name)).collect();
        let (_, span) = found.unwrap_or_else(|| panic!("no {name} in {names:?}"));
        span.clone()
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn score_continues_the_callers_trace_and_ingestion_has_spans() {
    let runtime = Runtime::new().expect("threads");
    let collector = Collector::default();
    let endpoint = format!("telemetry.otlp.endpoint={}", collector.start(&runtime));
    let mut standalone = start(Role::Standalone, &["--set", &endpoint]);
    let mut engine = Engine::stepwise(&standalone, "exp-hybrid", "kv@10.1.1.1:8000@Qwen3-32B");
    engine.publish(1);
    settled(&standalone, &engine);
    let url = standalone.http() + "/v1/score";
    let caller = format!("traceparent: 00-{TRACE}-{CALLER}-01");
    let query = r#"{"model": "Qwen3-32B", "tokens": [1, 2, 3]}"#;
    assert_eq!(curl(&url, &["--header", &caller, "--json", query]).0, 200);
    assert_eq!(standalone.terminate(), Some(0));

    let (request, score) = (collector.named("/v1/score"), collector.named("score"));
    assert_eq!(hex(&request.trace_id), TRACE);
    assert_eq!(hex(&request.parent_span_id), CALLER);
    assert_eq!(score.parent_span_id, request.span_id);
    assert!(score.attributes.iter().any(|pair| pair.key == "model"));
    collector.named("append");
}

#[test]
fn one_trace_has_the_gateway_its_decision_and_the_scorer() {
    let runtime = Runtime::new().expect("threads");
    let collector = Collector::default();
    let collector_url = collector.start(&runtime);
    let start_traced = |role, args: &[&str]| {
        let mut server = prepare(role, args);
        // As operators of Kubernetes set it.
        server.variable("OTEL_EXPORTER_OTLP_ENDPOINT", &collector_url);
        RunningKvatlas::start(server)
    };

    let mut scorer = start_traced(Role::Standalone, &[]);
    let (engine, address) = (engine(), scorer.grpc().replace("http://", ""));
    let peers = ["--endpoint", &engine, "--scorer", &address];
    let at_once = ["--set", "gateway.drain_delay=0s"];
    let mut gateway = start_traced(Role::GatewayWithoutIndex, &[&peers[..], &at_once].concat());
    gateway.ready();
    let url = format!("{}/chat/completions", gateway.listen());
    let caller = format!("traceparent: 00-{TRACE}-{CALLER}-01");
    let chat = r#"{"model": "q", "messages": [{"role": "user", "content": "Hi, how are you?"}]}"#;
    assert_eq!(curl(&url, &["--header", &caller, "--data", chat]).0, 200);
    assert_eq!(gateway.terminate(), Some(0));
    assert_eq!(scorer.terminate(), Some(0));

    let mut parent = CALLER.to_owned();
    for (service, name) in [
        ("kvatlas-gateway", "/v1/chat/completions"),
        ("kvatlas-gateway", "pick"),
        ("kvatlas-standalone", "/kvatlas.v1.Scorer/Score"),
        ("kvatlas-standalone", "score"),
    ] {
        let span = collector.of_service(service, name);
        assert_eq!(hex(&span.trace_id), TRACE, "{name}");
        assert_eq!(hex(&span.parent_span_id), parent, "{name}");
        parent = hex(&span.span_id);
    }
}
