//! Checks the chat template and the tokenizer for `kvatlas doctor`, by comparing KVAtlas's tokens for a
//! test prompt with those of a running engine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use axum::http::{HeaderValue, StatusCode, Uri};
use common_engine::{
    BaseUrl, EngineApiKey, EngineCallError, EngineClient, EngineLocation, TlsFailureKind,
};
use common_server::finding::{Finding, FindingKind, Level};
use pool_monitor::Cause;
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input;
use scorer_server::{Probe, TokenizeError};

use crate::cli::KEY_VARIABLE;
use crate::client::{AuthorizedChannel, scorer_client, status_error};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running engine.
pub(super) struct Engine {
    url: String,
    server_name: Option<String>,
    key: EngineApiKey,
}

struct TokenizedProbe {
    probe: Probe,
    address: SocketAddr,
    tokens: Vec<u32>,
}

impl Engine {
    /// Reads the key from a file or the environment, never from an argument: every user of a
    /// machine can list arguments.
    pub(super) fn new(
        url: &str,
        server_name: Option<String>,
        key_file: Option<PathBuf>,
    ) -> Result<Self> {
        let mut key = EngineApiKey::from_file("--engine-key-file", key_file.clone());
        let variable = std::env::var(KEY_VARIABLE).unwrap_or_default();

        if let Some(path) = key_file {
            let path = path.display();
            ensure!(
                key.header().is_some(),
                "--engine-key-file {path} is empty or cannot be read; write the engine's \
                 --api-key into it"
            );
        } else if !variable.trim().is_empty() {
            let bearer = format!("Bearer {}", variable.trim());
            let mut header = HeaderValue::from_bytes(bearer.as_bytes()).context(KEY_VARIABLE)?;
            header.set_sensitive(true);
            key = EngineApiKey::Header(header);
        }

        Ok(Self {
            url: url.to_owned(),
            server_name,
            key,
        })
    }

    /// One client for each address of the URL's host.
    async fn clients(&self) -> Result<Vec<(SocketAddr, EngineClient)>> {
        let uri: Uri = self.url.parse()?;
        let url = BaseUrl::of_uri(&uri).context("the URL has no host")?;

        let usual_port = if url.is_https() { 443 } else { 80 };
        let lookup = tokio::net::lookup_host((url.host(), uri.port_u16().unwrap_or(usual_port)));
        let addresses = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await??;

        let client = |address| {
            let location = EngineLocation {
                address,
                url: url.clone(),
                server_name: self.server_name.clone(),
            };
            (address, EngineClient::new(location, self.key.clone()))
        };
        Ok(addresses.map(client).collect())
    }

    async fn tls_fault(&self) -> Option<TlsFailureKind> {
        for (_, client) in self.clients().await.ok()? {
            let handshake = client.location().tls_failure();
            if let Ok(Some(failure)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                return Some(failure.fault);
            }
        }
        None
    }

    /// The engine's tokens of each probe that it accepts. An address without a connection is skipped.
    async fn tokens(&self, model: &str) -> Result<Vec<TokenizedProbe>> {
        let mut clients = self.clients().await?.into_iter().peekable();
        let mut probes = Probe::all(model).into_iter().peekable();
        let mut answers = Vec::new();
        let mut failure = None;

        while let (Some((address, client)), Some(probe)) = (clients.peek(), probes.peek()) {
            match probe.ask(client).await {
                Ok(tokens) => answers.extend(probes.next().map(|probe| TokenizedProbe {
                    probe,
                    address: *address,
                    tokens,
                })),
                Err(TokenizeError::Unauthorized | TokenizeError::Status(StatusCode::FORBIDDEN)) => {
                    anyhow::bail!(
                        "the request was refused, so the engine probably wants a key: give its API key \
                         with --engine-key-file, or in the variable {KEY_VARIABLE}"
                    )
                }
                Err(error @ TokenizeError::Call(EngineCallError::Connect(_))) => {
                    failure = Some(error);
                    clients.next();
                }
                // Not every model takes tools or a system message.
                Err(error) if error.is_refusal() => {
                    failure = Some(error);
                    probes.next();
                }
                Err(error) => return Err(error.into()),
            }
        }

        if answers.is_empty() || probes.peek().is_some() {
            return Err(failure.map_or_else(|| anyhow!("the host has no address"), Into::into));
        }
        Ok(answers)
    }
}

/// Asks the engine's `/tokenize` and the scorer for the same prompts' tokens.
pub(super) async fn compare(
    engine: Engine,
    model: Option<&str>,
    connection: AuthorizedChannel,
    scorer_url: &str,
) -> Result<Vec<Finding>> {
    let model = model.context("--engine needs --model")?;
    let answers = match engine.tokens(model).await {
        Ok(answers) => answers,
        Err(error) => {
            let error = error.context(format!("POST {}/tokenize", engine.url));
            let tls_fault = engine.tls_fault().await;
            return Ok(vec![not_compared(&engine.url, &error, tls_fault)]);
        }
    };

    let mut scorer = scorer_client(connection);
    let mut found = Vec::new();
    for TokenizedProbe {
        probe,
        address,
        tokens: theirs,
    } in answers
    {
        let input = if probe.api == "chat" {
            Input::Chat(probe.body)
        } else {
            Input::Completion(probe.body)
        };
        let request = ScoreRequest {
            model: model.to_owned(),
            input: Some(input),
            // Selects the engine's own rendering.
            candidates: vec![address.to_string()],
            include_token_ids: true,
            ..Default::default()
        };

        let ours = scorer
            .score(request)
            .await
            .map_err(|status| status_error(&status, scorer_url))?
            .into_inner()
            .token_ids;
        if ours != theirs {
            found.push(difference(model, probe.name, &ours, &theirs));
        }
    }
    Ok(found)
}

fn not_compared(url: &str, error: &anyhow::Error, tls_fault: Option<TlsFailureKind>) -> Finding {
    let fix = match tls_fault {
        None => {
            "check that the engine runs, that this is vLLM's or SGLang's own address, and that no proxy \
             closes this route"
        }
        Some(TlsFailureKind::Required) => "the port speaks TLS: write --engine https://HOST:PORT",
        Some(TlsFailureKind::WrongName) => {
            "give a name of the certificate with --engine-server-name"
        }
        Some(fault) => Cause::Tls(fault).explain().advice,
    };

    Finding {
        level: Level::Warning,
        kind: FindingKind::TokenizeFailing,
        subject: format!("engine {url}"),
        seen: format!("{error:#}"),
        expected: "the tokens of a prompt from its /tokenize".to_owned(),
        fix: fix.to_owned(),
    }
}

fn difference(model: &str, name: &str, ours: &[u32], theirs: &[u32]) -> Finding {
    let first = ours
        .iter()
        .zip(theirs)
        .take_while(|(ours, theirs)| ours == theirs)
        .count();
    let around = |ids: &[u32]| format!("{:?}", ids.iter().skip(first).take(6).collect::<Vec<_>>());

    Finding {
        level: Level::Error,
        kind: FindingKind::TokensDiffer,
        subject: format!("model {model}, {name}"),
        seen: format!(
            "{} tokens, from position {first}: {}",
            ours.len(),
            around(ours)
        ),
        expected: format!("the engine's {} tokens: {}", theirs.len(), around(theirs)),
        fix: if first == 0 || ours.len() == theirs.len() {
            "the tokenizer probably differs: check that models[].source is the directory that the engine \
             serves (--model, --tokenizer). Otherwise compare the chat templates"
                .to_owned()
        } else {
            "the chat template probably differs: compare the engine's --chat-template and default \
             chat_template_kwargs with the model's settings. Otherwise check models[].source"
                .to_owned()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_difference_names_the_first_differing_position() {
        let found = difference("m", "chat", &[1, 2, 3], &[1, 2, 4, 5]);

        assert!(
            found.seen.contains("from position 2: [3]"),
            "{}",
            found.seen
        );
        assert!(
            found.expected.contains("4 tokens: [4, 5]"),
            "{}",
            found.expected
        );
    }
}
