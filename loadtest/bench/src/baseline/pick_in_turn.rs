//! A minimal endpoint picker behind Envoy: it picks round robin and returns bodies unchanged. Its
//! cost is the cost of the ext_proc protocol.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use envoy_types::pb::envoy::config::core::v3::{HeaderValue, HeaderValueOption};
use envoy_types::pb::envoy::service::ext_proc::v3::body_mutation::Mutation;
use envoy_types::pb::envoy::service::ext_proc::v3::external_processor_server::{
    ExternalProcessor, ExternalProcessorServer,
};
use envoy_types::pb::envoy::service::ext_proc::v3::processing_request::Request as Part;
use envoy_types::pb::envoy::service::ext_proc::v3::processing_response::Response as Answer;
use envoy_types::pb::envoy::service::ext_proc::v3::{
    BodyMutation, BodyResponse, CommonResponse, HeaderMutation, HeadersResponse, HttpBody,
    ProcessingRequest, ProcessingResponse, StreamedBodyResponse, TrailersResponse,
};
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{Struct, Value};
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

/// Where gateways look for the endpoint: a header, and a key of dynamic metadata.
const DESTINATION: &str = "x-gateway-destination-endpoint";

#[derive(Clone)]
struct RoundRobinPicker {
    endpoints: Arc<Vec<SocketAddr>>,
    next: Arc<AtomicUsize>,
}

/// Serves ext_proc and gRPC health checks, with TLS, until the process is ended.
pub(super) async fn serve(address: SocketAddr, endpoints: Vec<SocketAddr>) -> Result<()> {
    // Envoy refuses the default curve of this library.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?;
    let identity = Identity::from_pem(certificate.pem(), key.serialize_pem());

    let picker = ExternalProcessorServer::new(RoundRobinPicker {
        endpoints: Arc::new(endpoints),
        next: Arc::default(),
    });
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter
        .set_serving::<ExternalProcessorServer<RoundRobinPicker>>()
        .await;
    Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity))?
        .tcp_nodelay(true)
        .add_service(health)
        .add_service(picker)
        .serve(address)
        .await?;
    Ok(())
}

#[tonic::async_trait]
impl ExternalProcessor for RoundRobinPicker {
    type ProcessStream = Pin<Box<dyn Stream<Item = Result<ProcessingResponse, Status>> + Send>>;

    async fn process(
        &self,
        request: Request<Streaming<ProcessingRequest>>,
    ) -> Result<Response<Self::ProcessStream>, Status> {
        let picker = self.clone();
        let answers = request
            .into_inner()
            .filter_map(move |message| match message {
                Ok(message) => message.request.map(|part| Ok(picker.answer(part))),
                Err(status) => Some(Err(status)),
            });
        Ok(Response::new(Box::pin(answers)))
    }
}

impl RoundRobinPicker {
    fn answer(&self, part: Part) -> ProcessingResponse {
        let answer = match part {
            Part::RequestHeaders(_) => return self.pick_next(),
            Part::RequestBody(body) => Answer::RequestBody(unchanged(body)),
            Part::RequestTrailers(_) => Answer::RequestTrailers(TrailersResponse::default()),
            Part::ResponseHeaders(_) => Answer::ResponseHeaders(HeadersResponse::default()),
            Part::ResponseBody(body) => Answer::ResponseBody(unchanged(body)),
            Part::ResponseTrailers(_) => Answer::ResponseTrailers(TrailersResponse::default()),
        };
        ProcessingResponse {
            response: Some(answer),
            ..ProcessingResponse::default()
        }
    }

    fn pick_next(&self) -> ProcessingResponse {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let endpoint = self.endpoints[turn % self.endpoints.len()].to_string();
        let header = HeaderValueOption {
            header: Some(HeaderValue {
                key: DESTINATION.to_owned(),
                raw_value: endpoint.clone().into_bytes(),
                ..HeaderValue::default()
            }),
            ..HeaderValueOption::default()
        };
        let fields = |name: &str, kind| Struct {
            fields: HashMap::from([(name.to_owned(), Value { kind: Some(kind) })]),
        };
        let metadata = fields(DESTINATION, Kind::StringValue(endpoint));
        ProcessingResponse {
            dynamic_metadata: Some(fields("envoy.lb", Kind::StructValue(metadata))),
            response: Some(Answer::RequestHeaders(HeadersResponse {
                response: Some(CommonResponse {
                    clear_route_cache: true,
                    header_mutation: Some(HeaderMutation {
                        set_headers: vec![header],
                        ..HeaderMutation::default()
                    }),
                    ..CommonResponse::default()
                }),
            })),
            ..ProcessingResponse::default()
        }
    }
}

fn unchanged(body: HttpBody) -> BodyResponse {
    let streamed = StreamedBodyResponse {
        body: body.body,
        end_of_stream: body.end_of_stream,
        ..StreamedBodyResponse::default()
    };
    BodyResponse {
        response: Some(CommonResponse {
            body_mutation: Some(BodyMutation {
                mutation: Some(Mutation::StreamedResponse(streamed)),
            }),
            ..CommonResponse::default()
        }),
    }
}
