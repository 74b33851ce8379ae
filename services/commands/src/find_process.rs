//! Finds the process that a command without `--http` asks, from `--config` or at the default ports
//! of this machine.

use std::time::Duration;

use anyhow::{Context, Result};
use pool_monitor::DrainAnswer;
use services_config::{Config, ConfigArgs, Role};

use crate::addresses::{configured_urls, first_listening, is_listening, url_with_port};
use crate::cli::{ClientCommand, ConnectionArgs, PoolAction};

/// The manual's `gateway.admin_http` for a gateway that shares its host with a scorer.
const GATEWAY_BESIDE_SCORER_PORT: u16 = 8091;

/// Changes nothing. A picker answers it, and any other process of a cluster refuses it with 409.
const PROBE_PATH: &str = "/v1/pool/drains?endpoint=none&this_picker=true";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequiredProcessRole {
    Any,
    Picker,
}

/// What listens at a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortOwner {
    Nobody,
    Picker,
    OtherRole,
    /// Another program, or a process that needs TLS.
    Unknown,
}

impl PortOwner {
    fn serves(self, needed: RequiredProcessRole) -> bool {
        match self {
            Self::Picker => true,
            Self::OtherRole => needed == RequiredProcessRole::Any,
            Self::Nobody | Self::Unknown => false,
        }
    }
}

/// Sets `--http` if the command names no process, and another address than the default serves it.
#[expect(clippy::print_stderr, reason = "the note is not part of the output")]
pub(crate) async fn fill_in_address(command: &mut ClientCommand) -> Result<()> {
    let uses_grpc = matches!(
        command,
        ClientCommand::Endpoints(_) | ClientCommand::Score(_)
    );
    let needs_ingestor = matches!(command, ClientCommand::Forget(_));
    let (ask, action) = match command {
        ClientCommand::Doctor(args) => (&mut args.ask, None),
        ClientCommand::Why(args) => (&mut args.ask, None),
        ClientCommand::Report(args) => (&mut args.ask, None),
        ClientCommand::Score(args) => (&mut args.ask, None),
        ClientCommand::Forget(args) => (&mut args.ask, None),
        ClientCommand::Endpoints(ask) => (ask, None),
        ClientCommand::Pool(args) => (&mut args.ask, args.action.as_ref()),
        _ => return Ok(()),
    };

    let named = ask.http.clone().or_else(|| ask.server.clone());
    let found = if ask.config.is_some() {
        let config = load_config(ask)?;
        ask.ca = ask.ca.take().or_else(|| config.access.ca.clone());
        if let Some(url) = named {
            eprintln!("kvatlas: asking {url}, which a flag or a variable names");
            return Ok(());
        }

        let role = match needed_for(action) {
            _ if needs_ingestor => Role::Ingestor,
            RequiredProcessRole::Picker => Role::Gateway,
            RequiredProcessRole::Any => Role::Scorer,
        };
        Some(url_from_config(&config, role).await?)
    } else if named.is_some() || needs_ingestor {
        // The probe cannot tell an ingestor from other roles.
        None
    } else {
        url_on_this_machine(action, ask, uses_grpc).await
    };

    if let Some(url) = found {
        eprintln!("kvatlas: asking {url}");
        ask.http = Some(url);
    }
    Ok(())
}

fn load_config(ask: &ConnectionArgs) -> Result<Config> {
    let source = ConfigArgs {
        config: ask.config.clone(),
        overrides: Vec::new(),
    };
    services_config::load(&source, Vec::new(), None)
}

async fn url_from_config(config: &Config, role: Role) -> Result<String> {
    let urls = configured_urls(config, role);
    first_listening(&urls).await.with_context(|| {
        format!(
            "nothing listens at the admin ports that --config leads to ({}); start the \
             deployment, or name one of its processes with --http",
            urls.join(", ")
        )
    })
}

/// `None` stands for the command's default address.
async fn url_on_this_machine(
    action: Option<&PoolAction>,
    ask: &ConnectionArgs,
    uses_grpc: bool,
) -> Option<String> {
    let defaults = Config::default();
    if uses_grpc && is_listening(&url_with_port(None, defaults.scorer.grpc.port())).await {
        return None;
    }

    let other_ports = [
        GATEWAY_BESIDE_SCORER_PORT,
        defaults.epp.http.port(),
        defaults.ingest.http.port(),
        defaults.store.http.port(),
    ];
    let others = other_ports.map(|port| url_with_port(None, port));
    url_for(action, ask, &ask.http_url(), &others).await
}

/// `None` stands for the `usual` URL.
async fn url_for(
    action: Option<&PoolAction>,
    ask: &ConnectionArgs,
    usual: &str,
    others: &[String],
) -> Option<String> {
    let url = better_url(usual, others, needed_for(action)).await;
    let Some(PoolAction::Add { endpoint }) = action else {
        return url;
    };

    // A drain ends where it began, because a picker would adopt a drained engine of another pool.
    let process = url.as_deref().unwrap_or(usual);
    let picker = better_url(usual, others, RequiredProcessRole::Picker).await;
    if picker.is_some() && !is_drained(endpoint, ask, process).await {
        return picker;
    }
    url
}

async fn is_drained(endpoint: &str, ask: &ConnectionArgs, process: &str) -> bool {
    let endpoint: String = form_urlencoded::byte_serialize(endpoint.as_bytes()).collect();
    let url = format!("{process}/v1/pool/drains?endpoint={endpoint}");
    let Ok((200, text)) = ask.get(&url).await else {
        return false;
    };

    let answer = serde_json::from_str::<DrainAnswer>(&text);
    answer.is_ok_and(|answer| answer.pool.endpoints.iter().any(|listed| listed.drained))
}

fn needed_for(action: Option<&PoolAction>) -> RequiredProcessRole {
    match action {
        Some(PoolAction::Remove { .. } | PoolAction::Engines(_)) => RequiredProcessRole::Picker,
        Some(PoolAction::Drain { this_picker, .. }) if *this_picker => RequiredProcessRole::Picker,
        Some(PoolAction::Add { .. } | PoolAction::Drain { .. }) | None => RequiredProcessRole::Any,
    }
}

/// The first of `others` that serves the command, if the `usual` URL is known not to.
async fn better_url(usual: &str, others: &[String], needed: RequiredProcessRole) -> Option<String> {
    let owner = probe(usual).await;
    if owner == PortOwner::Unknown || owner.serves(needed) {
        return None;
    }

    for url in others {
        if probe(url).await.serves(needed) {
            return Some(url.clone());
        }
    }
    None
}

async fn probe(process: &str) -> PortOwner {
    if !is_listening(process).await {
        return PortOwner::Nobody;
    }

    // The port may be another program's, as 9090 is for Prometheus, so it gets no token.
    let anonymous = ConnectionArgs::default();
    let url = format!("{process}{PROBE_PATH}");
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

    use super::RequiredProcessRole::{Any, Picker};
    use super::*;

    async fn url_that_answers(status: StatusCode, body: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let routes = Router::new().fallback(move || async move { (status, body) });
        tokio::spawn(async move { axum::serve(listener, routes).await });
        url_with_port(None, port)
    }

    #[tokio::test]
    async fn command_switches_from_the_default_port_only_to_a_suitable_process() {
        let listing =
            r#"{"endpoints": [], "troubles": [], "drain": {"shared": true, "awaited": []}}"#;
        let picker = url_that_answers(StatusCode::OK, listing).await;
        let scorer = url_that_answers(StatusCode::CONFLICT, "no pool").await;
        let foreign = url_that_answers(StatusCode::OK, "<html>").await;

        let not_listening = TcpSocket::new_v4().unwrap();
        not_listening.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = url_with_port(None, not_listening.local_addr().unwrap().port());

        let others = [&closed, &foreign, &scorer, &picker].map(String::clone);
        assert_eq!(first_listening(&others).await.unwrap(), foreign);
        assert_eq!(better_url(&closed, &others, Any).await.unwrap(), scorer);
        assert_eq!(better_url(&scorer, &others, Picker).await.unwrap(), picker);
        assert_eq!(better_url(&scorer, &others, Any).await, None);
        assert_eq!(better_url(&foreign, &others, Picker).await, None);
        assert_eq!(better_url(&closed, &[foreign], Any).await, None);

        let add = PoolAction::Add {
            endpoint: "new:8000".to_owned(),
        };
        let ask = ConnectionArgs::default();
        assert_eq!(
            url_for(Some(&add), &ask, &scorer, &others).await,
            Some(picker)
        );
        let only_scorer = [scorer.clone()];
        assert_eq!(
            url_for(Some(&add), &ask, &closed, &only_scorer).await,
            Some(scorer)
        );
    }
}
