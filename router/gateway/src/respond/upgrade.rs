//! Tunnels WebSockets and other upgraded connections between client and engine.

use std::pin::pin;

use common_openai::{Refused, RefusedKind};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pool_monitor::Engine;
use router_decision::{End, RequestEvent, ResponseObserver};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::sync::OwnedSemaphorePermit;

use crate::access_log::AccessLine;
use crate::admit::api_keys::AdmittedKeyHandle;
use crate::admit::key_line::AllowedModels;
use crate::gateway::Gateway;
use crate::request::remove_hop_by_hop_headers;
use crate::respond::body::ResponseBody;
use crate::send::upstream::EngineAnswer;

/// A client that wants to speak another protocol.
pub(crate) struct Upgrade {
    pub(crate) protocol: HeaderValue,
    client: OnUpgrade,
}

impl Upgrade {
    pub(crate) fn asked_for(request: &mut Request<Incoming>) -> Option<Self> {
        let protocol = request.headers().get(UPGRADE)?.clone();

        // Some clients offer HTTP/2 this way, and send an ordinary request. A tunnel that speaks
        // HTTP would lead past every check of paths.
        let offered = protocol.as_bytes().to_ascii_lowercase();
        let offers_http = offered
            .split(|byte| *byte == b',')
            .map(<[u8]>::trim_ascii)
            .any(|name| name.starts_with(b"h2") || name.starts_with(b"http"));
        if offers_http || request.method() != Method::GET {
            return None;
        }

        Some(Self {
            protocol,
            client: hyper::upgrade::on(request),
        })
    }
}

pub(crate) fn set_upgrade_headers(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// A tunnel's messages are not read, so they can name any model of its engine.
pub(crate) fn check_tunnel(answer: &EngineAnswer, allowed: &AllowedModels) -> Result<(), Refused> {
    if opens_other_models(answer.response.status(), &answer.upstream.engine, allowed) {
        let message = "a WebSocket reaches all models and adapters of its engine, and this API key \
                       may not use all of them: add the others to its `models`";
        return Err(Refused::new(RefusedKind::Forbidden, message));
    }
    Ok(())
}

fn opens_other_models(status: StatusCode, engine: &Engine, allowed: &AllowedModels) -> bool {
    let is_tunnel = status == StatusCode::SWITCHING_PROTOCOLS;
    is_tunnel && engine.peer().is_none() && !allowed.has_all_of(engine)
}

impl Gateway {
    /// Passes on an engine's 101, and then bytes in both directions.
    pub(crate) fn tunnel(
        &self,
        upgrade: Upgrade,
        answer: EngineAnswer,
        mut observer: Box<dyn ResponseObserver>,
        mut line: AccessLine,
        permit: OwnedSemaphorePermit,
    ) -> Response<ResponseBody> {
        let Upgrade { protocol, client } = upgrade;
        let (mut head, _) = answer.response.into_parts();
        remove_hop_by_hop_headers(&mut head.headers);
        set_upgrade_headers(&mut head.headers, protocol);

        line.answered(head.status, &mut head.headers);
        line.engine = Some(answer.upstream.engine.id.address);
        observer.on(RequestEvent::AnsweredBy(&answer.upstream.engine));
        observer.on(RequestEvent::Responded(head.status.as_u16()));

        // The engine may have sent bytes of the new protocol together with its head.
        let (mut engine, early) = answer.connection.into_stream();
        let joined = async move {
            let mut client = TokioIo::new(client.await.ok()?);
            client.write_all(&early).await.ok()?;
            client.flush().await.ok()?;
            let (_, bytes) = copy_bidirectional(&mut client, &mut engine).await.ok()?;
            Some(early.len() as u64 + bytes)
        };

        self.upgraded.spawn(async move {
            let passed = AdmittedKeyHandle::while_valid(line.key.as_ref(), pin!(joined)).await;

            match passed {
                Ok(Some(bytes)) => {
                    line.end = End::Complete;
                    line.bytes = bytes;
                }
                Ok(None) => {}
                Err(refused) => line.end = End::refused(refused.kind),
            }

            observer.finished(line.end, None);
            drop(line);
            drop(permit);
        });
        Response::from_parts(head, ResponseBody::Own(Full::default()))
    }
}

#[cfg(test)]
mod tests {
    use common_engine::ModelList;

    use super::*;

    #[test]
    fn only_a_websocket_to_an_engine_with_other_models_is_refused() {
        let engine = Engine::at("127.0.0.1:8000".parse().unwrap());
        let refuses = |status: StatusCode, models: &str| {
            opens_other_models(status, &engine, &AllowedModels::of(models))
        };
        let tunnel = StatusCode::SWITCHING_PROTOCOLS;
        assert!(refuses(tunnel, "q,sql"), "the engine's models are unknown");

        engine.listed(ModelList::read(br#"{"data": [{"id": "q"}, {"id": "sql"}]}"#).unwrap());
        assert!(refuses(tunnel, "q"));
        assert!(!refuses(tunnel, "q,sql"));
        assert!(!refuses(StatusCode::OK, "q"));
    }
}
