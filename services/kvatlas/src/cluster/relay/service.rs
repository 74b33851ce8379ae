//! The scorer's side of the relay.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request as HttpRequest, Uri};
use common_live::MESSAGE_BYTES_MAX;
use common_server::guard::RequestTimeout;
use proto_api::v1::operators_server::{self, Operators, OperatorsServer};
use proto_api::v1::{RelayRequest, RelayResponse};
use scorer_server::MoreServices;
use tonic::service::LayerExt;
use tonic::{Request, Response, Status};
use tower::limit::GlobalConcurrencyLimitLayer;
use tower::{ServiceBuilder, ServiceExt};

use super::{ANSWER_BYTES_MAX, AskingProcess, SCORER_ROUTES, STATUS_ROUTES};
use crate::cluster;

/// Further calls wait unread, so that operators cannot take the scorer's memory or threads from requests.
const CALLS_MAX: usize = 16;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

struct RelayService {
    /// The scorer's HTTP routes.
    routes: Router,
    admits_strangers: bool,
}

/// Without `admits_strangers`, a process with an open port cannot lend its own rights to its callers.
pub(crate) fn add_service(services: &mut MoreServices, routes: Router, admits_strangers: bool) {
    let service = RelayService {
        routes,
        admits_strangers,
    };
    let server = OperatorsServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);

    let timeout = RequestTimeout {
        limit: CALL_TIMEOUT,
        refusal: |limit| {
            Status::deadline_exceeded(format!("no answer within {limit:?}")).into_http()
        },
    };
    let limits = ServiceBuilder::new()
        .layer(timeout)
        .layer(GlobalConcurrencyLimitLayer::new(CALLS_MAX));

    services.routes = std::mem::take(&mut services.routes).add_service(limits.named_layer(server));
    services.names.push(operators_server::SERVICE_NAME);
}

#[tonic::async_trait]
impl Operators for RelayService {
    async fn relay(&self, call: Request<RelayRequest>) -> Result<Response<RelayResponse>, Status> {
        let question = call.into_inner();
        if question.is_for_stranger && !self.admits_strangers {
            return Err(Status::permission_denied(
                "the scorer answers only callers that it knows, and this port knows none: ask on its \
                 own machine, or set access.clients here too",
            ));
        }

        let mut request = HttpRequest::new(Body::empty());
        *request.uri_mut() = relayed_uri(&question.target)?;
        request.extensions_mut().insert(AskingProcess {
            id: question.process,
            status: cluster::Status::decode(&question.status.into_iter().collect(), None),
        });

        let Ok(response) = self.routes.clone().oneshot(request).await;
        let (head, body) = response.into_parts();
        let body = to_bytes(body, ANSWER_BYTES_MAX)
            .await
            .map_err(|error| Status::resource_exhausted(error.to_string()))?;

        let content_type = head.headers.get(CONTENT_TYPE);
        Ok(Response::new(RelayResponse {
            status: head.status.as_u16().into(),
            body,
            is_json: content_type.is_some_and(|value| value == "application/json"),
        }))
    }
}

fn relayed_uri(target: &str) -> Result<Uri, Status> {
    let is_relayed =
        |uri: &Uri| STATUS_ROUTES.contains(&uri.path()) || SCORER_ROUTES.contains(&uri.path());

    let uri = target.parse().ok().filter(is_relayed);
    uri.ok_or_else(|| Status::not_found(format!("{target:.64} is no route for operators")))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tonic::Code;

    use super::*;

    async fn relay(
        target: &str,
        is_for_stranger: bool,
        admits_strangers: bool,
    ) -> Result<u32, Code> {
        let service = RelayService {
            routes: Router::new().fallback(get(async || "an answer")),
            admits_strangers,
        };
        let question = RelayRequest {
            target: target.to_owned(),
            is_for_stranger,
            ..RelayRequest::default()
        };

        let answer = service.relay(Request::new(question)).await;
        answer
            .map(|answer| answer.into_inner().status)
            .map_err(|status| status.code())
    }

    #[tokio::test]
    async fn only_the_routes_for_operators_are_answered() {
        assert_eq!(relay("/v1/decisions?limit=1", false, false).await, Ok(200));
        for target in [
            "/v1/store/backup",
            "/v1/stats/../store/backup",
            "",
            "no path",
        ] {
            assert_eq!(
                relay(target, false, false).await,
                Err(Code::NotFound),
                "{target}"
            );
        }
    }

    #[tokio::test]
    async fn a_scorer_that_knows_its_clients_answers_no_stranger_through_another_process() {
        assert_eq!(relay("/v1/stats", true, true).await, Ok(200));
        assert_eq!(
            relay("/v1/stats", true, false).await,
            Err(Code::PermissionDenied)
        );
    }
}
