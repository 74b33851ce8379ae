//! The scorer's gRPC service that answers the requests of the dashboard and the commands when other
//! processes forward them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request as HttpRequest, Uri};
use common_live::MESSAGE_BYTES_MAX;
use common_server::guard::RequestTimeoutLayer;
use proto_api::v1::operators_server::{self, Operators, OperatorsServer};
use proto_api::v1::{RelayEnginesRequest, RelayEnginesResponse, RelayRequest, RelayResponse};
use scorer_server::ExtraServices;
use tonic::service::LayerExt;
use tonic::{Request, Response, Status};
use tower::limit::GlobalConcurrencyLimitLayer;
use tower::{ServiceBuilder, ServiceExt};

use super::{ANSWER_BYTES_MAX, SCORER_ROUTES, STATUS_ROUTES};
use crate::cluster::{self, AskingProcess, EngineListReceiver};

/// Further calls wait unread, so that operators cannot take the scorer's memory or threads from requests.
const CALLS_MAX: usize = 16;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

struct RelayService {
    /// The scorer's HTTP routes.
    routes: Router,
    admission: RelayAccessRules,
    copy_engines: Box<dyn Fn() -> RelayEnginesResponse + Send + Sync>,
}

/// What the scorer's own HTTP port demands of a caller. The relay demands the same, so that a process with
/// an open port cannot lend its own rights to its callers. A caller's address is left to that process.
#[derive(Debug, Clone, Copy, Default)]
pub struct RelayAccessRules {
    pub has_clients: bool,
    /// The port serves only its own machine, by `access.private` or because it is bound to loopback.
    pub is_private: bool,
}

impl RelayAccessRules {
    fn check(self, relayed: &RelayRequest) -> Result<(), Status> {
        if self.has_clients && !relayed.is_identified {
            return Err(Status::permission_denied(
                "it answers only the clients that it lists, and this process lists none: ask the \
                 scorer itself, or set access.clients here too",
            ));
        }
        if self.is_private && !relayed.is_local {
            return Err(Status::permission_denied(
                "it is private or has its HTTP port on loopback, and the query comes from another \
                 machine: ask on the machine of this process",
            ));
        }
        Ok(())
    }
}

pub fn add_relay_service(
    services: &mut ExtraServices,
    routes: Router,
    admission: RelayAccessRules,
    engines: Arc<EngineListReceiver>,
) {
    let service = RelayService {
        routes,
        admission,
        copy_engines: Box::new(move || engines.make_copy()),
    };
    let server = OperatorsServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);

    let timeout = RequestTimeoutLayer {
        limit: CALL_TIMEOUT,
        refusal: |limit| {
            Status::deadline_exceeded(format!("no response within {limit:?}")).into_http()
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
        let relayed = call.into_inner();
        self.admission.check(&relayed)?;

        let mut request = HttpRequest::new(Body::empty());
        *request.uri_mut() = relayed_uri(&relayed.target)?;
        request.extensions_mut().insert(AskingProcess {
            id: relayed.process,
            status: cluster::Status::decode(&relayed.status.into_iter().collect(), None),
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

    async fn relay_engines(
        &self,
        _: Request<RelayEnginesRequest>,
    ) -> Result<Response<RelayEnginesResponse>, Status> {
        Ok(Response::new((self.copy_engines)()))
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

    /// `caller` has the words `identified` and `local` as they apply.
    async fn relay(target: &str, caller: &str, admission: RelayAccessRules) -> Result<u32, Code> {
        let service = RelayService {
            routes: Router::new().fallback(get(async || "an answer")),
            admission,
            copy_engines: Box::new(RelayEnginesResponse::default),
        };
        let relayed = RelayRequest {
            target: target.to_owned(),
            is_identified: caller.contains("identified"),
            is_local: caller.contains("local"),
            ..RelayRequest::default()
        };

        let answer = service.relay(Request::new(relayed)).await;
        answer
            .map(|answer| answer.into_inner().status)
            .map_err(|status| status.code())
    }

    #[tokio::test]
    async fn relay_serves_only_operator_routes() {
        let open = RelayAccessRules::default();
        assert_eq!(relay("/v1/decisions?limit=1", "", open).await, Ok(200));

        for target in [
            "/v1/store/backup",
            "/v1/stats/../store/backup",
            "",
            "no path",
        ] {
            assert_eq!(
                relay(target, "", open).await,
                Err(Code::NotFound),
                "{target}"
            );
        }
    }

    #[tokio::test]
    async fn relay_enforces_the_same_access_rules_as_the_scorers_port() {
        let callers = ["", "local", "identified", "identified local"];

        for (has_clients, is_private, admitted) in [
            (false, false, &callers[..]),
            (true, false, &["identified", "identified local"][..]),
            (false, true, &["local", "identified local"][..]),
            (true, true, &["identified local"][..]),
        ] {
            let admission = RelayAccessRules {
                has_clients,
                is_private,
            };
            for caller in callers {
                let expected = if admitted.contains(&caller) {
                    Ok(200)
                } else {
                    Err(Code::PermissionDenied)
                };
                let answer = relay("/v1/stats", caller, admission).await;
                assert_eq!(answer, expected, "{caller:?} at {admission:?}");
            }
        }
    }
}
