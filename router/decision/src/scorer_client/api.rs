//! The calls that a picker makes to one scorer: over gRPC, or within the process.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use common_live::{LiveViewHub, ScorerChannel};
use common_server::failed_calls::PICKER_HEADER;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use common_server::tls::TlsSettingNames;
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::routes_client::RoutesClient;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::{Candidate, Document, Failure, FailureKind, v1};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// The largest answer: all endpoints, and a long prompt's keys.
const ANSWER_BYTES_MAX: usize = 32 << 20;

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
    /// Queries with the same value go to the same scorer, whose caches then have their common text.
    pub affinity: Option<u64>,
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

    async fn sample_keys(
        &self,
        _request: v1::SampleKeysRequest,
        _timeout: Duration,
    ) -> Result<v1::KeySample, Failure> {
        Err(Failure::new(FailureKind::Unavailable, "it has no sample"))
    }

    /// The scorer's end of the live view, if the scorer is in this process.
    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        None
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
    scorer: Arc<ScorerChannel>,
    /// The scorer has refused this picker's token, which is logged once.
    was_refused: AtomicBool,
    /// The last probe could not connect, possibly because of TLS.
    had_failed: AtomicBool,
    /// Why there is no connection.
    not_connected: FindingReporter,
}

impl GrpcScorer {
    pub(super) fn new(scorer: Arc<ScorerChannel>) -> Self {
        Self {
            scorer,
            was_refused: AtomicBool::new(false),
            had_failed: AtomicBool::new(false),
            not_connected: FindingReporter::default(),
        }
    }

    fn channel(&self) -> Channel {
        self.scorer.channel.clone()
    }

    fn request<T>(&self, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.scorer.request(message);
        request.set_timeout(timeout);
        request
    }

    /// What to do about a failure of the transport, if TLS is the reason.
    fn finding(&self, failure: &dyn Error) -> Option<Finding> {
        let seen = with_causes(failure);
        let fix = TLS_SETTINGS.advice(&seen, self.scorer.is_encrypted)?;
        Some(Finding {
            level: Level::Error,
            kind: FindingKind::ScorerTls,
            subject: format!("scorer {}", self.scorer.address),
            seen,
            expected: "a connection".to_owned(),
            fix,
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
                        "a scorer rejects this picker: see its access.networks.api, or access.token_file here"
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
            ScorerClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut request = self.request(request, timeout);
        request
            .metadata_mut()
            .insert(PICKER_HEADER, MetadataValue::from_static("1"));
        let answer = client.score(request).await;
        let response = answer.map_err(|status| self.failure(&status))?;

        self.not_connected.clear();
        Ok(response.into_inner())
    }

    async fn record(
        &self,
        request: v1::RecordRouteRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut client = RoutesClient::new(self.channel());
        let answer = client.record(self.request(request, timeout)).await;
        answer.map(drop).map_err(|status| self.failure(&status))
    }

    async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut client = RoutesClient::new(self.channel());
        let answer = client.remove_endpoint(self.request(request, timeout)).await;
        answer.map(drop).map_err(|status| self.failure(&status))
    }

    async fn sample_keys(
        &self,
        request: v1::SampleKeysRequest,
        timeout: Duration,
    ) -> Result<v1::KeySample, Failure> {
        let mut client =
            IndexClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let answer = client.sample_keys(self.request(request, timeout)).await;
        Ok(answer.map_err(|status| self.failure(&status))?.into_inner())
    }

    async fn is_serving(&self) -> bool {
        let service = "kvatlas.v1.Scorer".to_owned();
        let mut client = HealthClient::new(self.channel());
        let answer = client.check(HealthCheckRequest { service }).await;

        // A scorer that shuts down also closes the connection, but only once. So only the second
        // failure in a row is reported.
        let failure = answer.as_ref().err().and_then(|status| status.source());
        let finding = failure.and_then(|failure| self.finding(failure));
        let had_failed = self.had_failed.swap(finding.is_some(), Ordering::Relaxed);
        self.not_connected.set(match finding {
            Some(finding) if had_failed => vec![finding],
            _ => Vec::new(),
        });

        match answer {
            Ok(answer) => answer.into_inner().status == i32::from(ServingStatus::Serving),
            // The server answers but has no health service.
            Err(status) => matches!(status.code(), Code::Unimplemented | Code::NotFound),
        }
    }
}
