//! The calls that a picker makes to one scorer: over gRPC, or within the process.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use common_server::access::TokenFile;
use common_server::diagnosis::{Diagnoses, Diagnosis, Level, with_causes};
use common_server::telemetry::inject_current;
use common_server::tls::{ClientTls, TlsClient, TlsSettingNames};
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::routes_client::RoutesClient;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::{Candidate, Document, Failure, FailureKind, v1};
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The largest answer: all endpoints, and a long prompt's keys.
const ANSWER_BYTES_MAX: usize = 32 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval and timeout of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

const TLS_SETTINGS: TlsSettingNames = TlsSettingNames {
    tls: "https:// in epp.scorers",
    authority: "access.ca",
    certificate: "access.certificate",
};

/// A score request, with the parts that a scorer in this process need not parse again.
#[derive(Default)]
pub struct ScorerRequest {
    /// Its own list of candidates is empty. Only a gRPC call fills it, from `candidates`.
    pub request: v1::ScoreRequest,
    pub candidates: Vec<Candidate>,
    pub document: Document,
}

/// One scorer. `timeout` is only a hint to the scorer: callers enforce it by dropping the call.
#[async_trait]
pub trait ScorerApi: Send + Sync + 'static {
    async fn score(
        &self,
        query: &ScorerRequest,
        timeout: Duration,
    ) -> Result<v1::ScoreResponse, Failure>;

    async fn record(
        &self,
        request: v1::RecordRouteRequest,
        timeout: Duration,
    ) -> Result<(), Failure>;

    async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        timeout: Duration,
    ) -> Result<(), Failure>;

    async fn report_decisions(
        &self,
        request: v1::ReportDecisionsRequest,
        timeout: Duration,
    ) -> Result<(), Failure>;

    async fn sample_keys(&self, _after: u64, _timeout: Duration) -> Result<v1::KeySample, Failure> {
        Err(Failure::new(FailureKind::Unavailable, "it has no sample"))
    }

    async fn share_readings(
        &self,
        _request: v1::ShareReadingsRequest,
        _timeout: Duration,
    ) -> Result<v1::ShareReadingsResponse, Failure> {
        Ok(v1::ShareReadingsResponse::default())
    }

    /// Whether the index has nothing about the model but this picker's speculative routes. The
    /// picker remembers those itself, so an answer would not be worth tokenising the prompt.
    fn knows_only_own_routes(&self, _model: &str) -> bool {
        false
    }

    /// Whether the scorer can score. A scorer that failed is asked this before it gets requests again.
    async fn is_serving(&self) -> bool;
}

/// A scorer at an address. Connects when it is first used.
pub(super) struct GrpcScorer {
    address: SocketAddr,
    is_encrypted: bool,
    channel: Channel,
    token: Option<Arc<TokenFile>>,
    /// The scorer has refused this picker's token, which is logged once.
    was_refused: AtomicBool,
    /// The last probe could not connect, possibly because of TLS.
    had_failed: AtomicBool,
    /// Why there is no connection.
    not_connected: Diagnoses,
}

impl GrpcScorer {
    /// `tls` includes the host that the scorer's certificate must name.
    pub(super) fn new(
        address: SocketAddr,
        tls: Option<(&ClientTls, &str)>,
        token: Option<Arc<TokenFile>>,
    ) -> Result<Self, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| error.to_string())?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);

        let channel = match tls {
            None => endpoint.connect_lazy(),
            Some((tls, host)) => TlsClient::new(tls.clone()).connect_lazy(&endpoint, host),
        };
        Ok(Self {
            address,
            is_encrypted: tls.is_some(),
            channel,
            token,
            was_refused: AtomicBool::new(false),
            had_failed: AtomicBool::new(false),
            not_connected: Diagnoses::default(),
        })
    }

    fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);

        let headers: &mut HeaderMap = request.metadata_mut().as_mut();
        inject_current(headers);
        let token = self.token.as_ref().and_then(|token| token.header());
        headers.extend(token.map(|token| (AUTHORIZATION, token)));
        request
    }

    /// What to do about a failure of the transport, if TLS is the reason.
    fn diagnosis(&self, failure: &dyn Error) -> Option<Diagnosis> {
        let seen = with_causes(failure);
        let advice = TLS_SETTINGS.advice(&seen, self.is_encrypted)?;
        Some(Diagnosis {
            level: Level::Error,
            subject: format!("scorer {}", self.address),
            seen,
            expected: "a connection".to_owned(),
            advice,
        })
    }

    /// Calls that this side abandons are dropped and get no status. `Cancelled` therefore means an
    /// expired deadline, which tonic 0.14 reports that way on both sides, or a scorer that aborted
    /// the call. Both count as a timeout.
    fn failure(&self, status: &Status) -> Failure {
        match status.code() {
            Code::Cancelled => Failure::new(FailureKind::DeadlineExceeded, status.message()),
            Code::Unauthenticated | Code::PermissionDenied => {
                if !self.was_refused.swap(true, Ordering::Relaxed) {
                    let reason = status.message();
                    tracing::warn!(
                        reason,
                        "a scorer refuses this picker: see access.token_file"
                    );
                }
                Failure::new(FailureKind::FailedPrecondition, status.message())
            }
            _ => Failure::from(status),
        }
    }
}

#[async_trait]
impl ScorerApi for GrpcScorer {
    async fn score(
        &self,
        query: &ScorerRequest,
        timeout: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        let request = v1::ScoreRequest {
            candidates: query.candidates.iter().map(Candidate::to_string).collect(),
            ..query.request.clone()
        };

        let mut client =
            ScorerClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let answer = client.score(self.request(request, timeout)).await;
        let response = answer.map_err(|status| self.failure(&status))?;

        self.not_connected.clear();
        Ok(response.into_inner())
    }

    async fn record(
        &self,
        request: v1::RecordRouteRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut client = RoutesClient::new(self.channel.clone());
        let answer = client.record(self.request(request, timeout)).await;
        answer.map(drop).map_err(|status| self.failure(&status))
    }

    async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut client = RoutesClient::new(self.channel.clone());
        let answer = client.remove_endpoint(self.request(request, timeout)).await;
        answer.map(drop).map_err(|status| self.failure(&status))
    }

    async fn report_decisions(
        &self,
        request: v1::ReportDecisionsRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut client = RoutesClient::new(self.channel.clone());
        let answer = client
            .report_decisions(self.request(request, timeout))
            .await;
        answer.map(drop).map_err(|status| self.failure(&status))
    }

    async fn sample_keys(&self, after: u64, timeout: Duration) -> Result<v1::KeySample, Failure> {
        let mut client =
            IndexClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let request = self.request(v1::SampleKeysRequest { after }, timeout);
        let answer = client.sample_keys(request).await;
        Ok(answer.map_err(|status| self.failure(&status))?.into_inner())
    }

    async fn share_readings(
        &self,
        request: v1::ShareReadingsRequest,
        timeout: Duration,
    ) -> Result<v1::ShareReadingsResponse, Failure> {
        let mut client =
            RoutesClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let answer = client.share_readings(self.request(request, timeout)).await;
        Ok(answer.map_err(|status| self.failure(&status))?.into_inner())
    }

    async fn is_serving(&self) -> bool {
        let service = "kvatlas.v1.Scorer".to_owned();
        let mut client = HealthClient::new(self.channel.clone());
        let answer = client.check(HealthCheckRequest { service }).await;

        // A scorer that shuts down also closes the connection, but only once. So only the second
        // failure in a row is reported.
        let failure = answer.as_ref().err().and_then(|status| status.source());
        let diagnosis = failure.and_then(|failure| self.diagnosis(failure));
        let had_failed = self.had_failed.swap(diagnosis.is_some(), Ordering::Relaxed);
        self.not_connected.set(match diagnosis {
            Some(diagnosis) if had_failed => vec![diagnosis],
            _ => Vec::new(),
        });

        match answer {
            Ok(answer) => answer.into_inner().status == i32::from(ServingStatus::Serving),
            // The server answers but has no health service.
            Err(status) => matches!(status.code(), Code::Unimplemented | Code::NotFound),
        }
    }
}
