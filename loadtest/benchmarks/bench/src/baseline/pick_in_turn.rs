//! A minimal endpoint picker behind Envoy: it picks round robin and returns bodies unchanged. Its
//! cost is the cost of the ext_proc protocol.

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
    BodyResponse, CommonResponse, HeadersResponse, HttpBody, ProcessingRequest, ProcessingResponse,
    StreamedBodyResponse, TrailersResponse,
};
use envoy_types::pb::google::protobuf::Struct;
use envoy_types::pb::google::protobuf::value::Kind;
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
            _ => return ProcessingResponse::default(),
        };
        message(answer)
    }

    fn pick_next(&self) -> ProcessingResponse {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let endpoint = self.endpoints[turn % self.endpoints.len()].to_string();

        let mut header = HeaderValue::default();
        header.key = DESTINATION.to_owned();
        header.raw_value = endpoint.clone().into_bytes();
        let mut set_header = HeaderValueOption::default();
        set_header.header = Some(header);

        let mut headers = HeadersResponse::default();
        let common = headers.response.insert(CommonResponse::default());
        common.clear_route_cache = true;
        common.header_mutation.get_or_insert_default().set_headers = vec![set_header];

        let metadata = one_field(DESTINATION, Kind::StringValue(endpoint));
        let mut answer = message(Answer::RequestHeaders(headers));
        answer.dynamic_metadata = Some(one_field("envoy.lb", Kind::StructValue(metadata)));
        answer
    }
}

fn message(answer: Answer) -> ProcessingResponse {
    let mut message = ProcessingResponse::default();
    message.response = Some(answer);
    message
}

fn one_field(name: &str, kind: Kind) -> Struct {
    let mut fields = Struct::default();
    fields.fields.entry(name.to_owned()).or_default().kind = Some(kind);
    fields
}

fn unchanged(body: HttpBody) -> BodyResponse {
    let mut streamed = StreamedBodyResponse::default();
    streamed.body = body.body;
    streamed.end_of_stream = body.end_of_stream;

    let mut answer = BodyResponse::default();
    let common = answer.response.get_or_insert_default();
    common.body_mutation.get_or_insert_default().mutation =
        Some(Mutation::StreamedResponse(streamed));
    answer
}
