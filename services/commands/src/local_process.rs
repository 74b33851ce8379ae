//! Finds the process that a command without `--http` asks, at the default ports of this machine.

use std::net::Ipv4Addr;
use std::time::Duration;

use router_admin::DrainAnswer;
use services_config::Config;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cli::{AskArgs, ClientCommand, PoolAction};
use crate::client::url_with_port;
use crate::why::percent_encoded;

/// The manual's `gateway.admin_http` for a gateway that shares its host with a scorer.
const GATEWAY_BESIDE_SCORER_PORT: u16 = 8091;

/// Changes nothing. A picker answers it, and any other process of a cluster refuses it with 409.
const PROBE_PATH: &str = "/v1/pool/drains?endpoint=none&this_picker=true";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NeededProcess {
    Any,
    Picker,
}

/// What listens at a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortOwner {
    Nobody,
    Picker,
    OtherRole,
    /// Another program, an older release, or a process that needs TLS.
    Unknown,
}

impl PortOwner {
    fn serves(self, needed: NeededProcess) -> bool {
        match self {
            Self::Picker => true,
            Self::OtherRole => needed == NeededProcess::Any,
            Self::Nobody | Self::Unknown => false,
        }
    }
}

/// Sets `--http` if the command names no process, and another port than the usual one serves it.
#[expect(clippy::print_stderr, reason = "the note is not part of the output")]
pub(crate) async fn fill_in_address(command: &mut ClientCommand) {
    let (ask, action) = match command {
        ClientCommand::Doctor(args) => (&mut args.ask, None),
        ClientCommand::Why(args) => (&mut args.ask, None),
        ClientCommand::Report(args) => (&mut args.ask, None),
        ClientCommand::Pool(args) => (&mut args.ask, args.action.as_ref()),
        _ => return,
    };
    if ask.http.is_some() || ask.server.is_some() {
        return;
    }

    let defaults = Config::default();
    let others = [
        GATEWAY_BESIDE_SCORER_PORT,
        defaults.epp.http.port(),
        defaults.ingest.http.port(),
        defaults.store.http.port(),
    ];
    if let Some(port) = port_for(action, ask, defaults.scorer.http.port(), &others).await {
        let url = url_with_port(None, port);
        eprintln!("kvatlas: asking {url}");
        ask.http = Some(url);
    }
}

/// `None` stands for the `usual` port.
async fn port_for(
    action: Option<&PoolAction>,
    ask: &AskArgs,
    usual: u16,
    others: &[u16],
) -> Option<u16> {
    let port = better_port(usual, others, needed_for(action)).await;
    let Some(PoolAction::Add { endpoint }) = action else {
        return port;
    };

    // A drain ends where it began, because a picker would adopt a drained engine of another pool.
    match better_port(usual, others, NeededProcess::Picker).await {
        Some(picker) if !is_drained(endpoint, ask, port.unwrap_or(usual)).await => Some(picker),
        _ => port,
    }
}

async fn is_drained(endpoint: &str, ask: &AskArgs, port: u16) -> bool {
    let endpoint: String = endpoint.bytes().map(percent_encoded).collect();
    let process = url_with_port(None, port);
    let url = format!("{process}/v1/pool/drains?endpoint={endpoint}");
    let Ok((200, text)) = ask.get(&url).await else {
        return false;
    };

    let answer = serde_json::from_str::<DrainAnswer>(&text);
    answer.is_ok_and(|answer| answer.pool.endpoints.iter().any(|listed| listed.drained))
}

fn needed_for(action: Option<&PoolAction>) -> NeededProcess {
    match action {
        Some(PoolAction::Remove { .. } | PoolAction::Engines(_)) => NeededProcess::Picker,
        Some(PoolAction::Drain { this_picker, .. }) if *this_picker => NeededProcess::Picker,
        Some(PoolAction::Add { .. } | PoolAction::Drain { .. }) | None => NeededProcess::Any,
    }
}

/// The first of `others` that serves the command, if the `usual` port is known not to.
async fn better_port(usual: u16, others: &[u16], needed: NeededProcess) -> Option<u16> {
    let owner = probe(usual).await;
    if owner == PortOwner::Unknown || owner.serves(needed) {
        return None;
    }

    for &port in others {
        if probe(port).await.serves(needed) {
            return Some(port);
        }
    }
    None
}

async fn probe(port: u16) -> PortOwner {
    let connecting = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
    if let Ok(Err(_)) = timeout(PROBE_TIMEOUT, connecting).await {
        return PortOwner::Nobody;
    }

    // The port may be another program's, as 9090 is for Prometheus, so it gets no token.
    let anonymous = AskArgs::default();
    let url = url_with_port(None, port) + PROBE_PATH;
    match anonymous
        .http_within(PROBE_TIMEOUT, "GET", &url, None)
        .await
    {
        Ok((200, text)) if serde_json::from_str::<DrainAnswer>(&text).is_ok() => PortOwner::Picker,
        Ok((409, _)) => PortOwner::OtherRole,
        _ => PortOwner::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use tokio::net::{TcpListener, TcpSocket};

    use super::NeededProcess::{Any, Picker};
    use super::*;

    async fn port_that_answers(status: StatusCode, body: &'static str) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let routes = Router::new().fallback(move || async move { (status, body) });
        tokio::spawn(async move { axum::serve(listener, routes).await });
        port
    }

    #[tokio::test]
    async fn a_command_leaves_the_usual_port_only_for_a_process_that_serves_it() {
        let listing = r#"{"endpoints": [], "troubles": []}"#;
        let picker = port_that_answers(StatusCode::OK, listing).await;
        let scorer = port_that_answers(StatusCode::CONFLICT, "no pool").await;
        let foreign = port_that_answers(StatusCode::OK, "<html>").await;

        let not_listening = TcpSocket::new_v4().unwrap();
        not_listening.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = not_listening.local_addr().unwrap().port();

        let others = [closed, foreign, scorer, picker];
        assert_eq!(better_port(closed, &others, Any).await, Some(scorer));
        assert_eq!(better_port(scorer, &others, Picker).await, Some(picker));
        assert_eq!(better_port(scorer, &others, Any).await, None);
        assert_eq!(better_port(foreign, &others, Picker).await, None);
        assert_eq!(better_port(closed, &[foreign], Any).await, None);

        let add = PoolAction::Add {
            endpoint: "new:8000".to_owned(),
        };
        let ask = AskArgs::default();
        assert_eq!(
            port_for(Some(&add), &ask, scorer, &others).await,
            Some(picker)
        );
        assert_eq!(
            port_for(Some(&add), &ask, closed, &[scorer]).await,
            Some(scorer)
        );
    }
}
