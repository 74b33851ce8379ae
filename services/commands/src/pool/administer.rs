//! The commands of `kvatlas pool` that administer engines.
//!
//! `load-adapter` prints how to replace an adapter if the index shows that an engine has cached
//! prompts under the adapter's name before. For that check, the command must reach a scorer's gRPC
//! port.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use proto_api::v1::EndpointInfo;
use router_admin::Administration;
use router_monitor::{AdminCallResults, EngineAdminCallResult};
use serde_json::Value;

use crate::cli::{ConnectionArgs, EngineAction};
use crate::client::{index_client, list_endpoints};
use crate::table::Table;

/// The time that the process may take beyond the timeout of its engines.
const MARGIN: Duration = Duration::from_secs(10);

/// The most characters of an engine's answer in the table.
const ANSWER_CHARS: usize = 200;

/// The longest time that a look at the index delays `load-adapter`.
const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

const REPLACED_ADAPTER: &str = "an engine has stored blocks for an earlier adapter of this name. If the \
    weights have changed and those blocks are still cached, KVAtlas predicts hits that will not happen. \
    Run `kvatlas pool reset`, or give each version of an adapter its own name";

/// Prints each engine's outcome. Exits with status 1 unless all have succeeded.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the outcomes are this command's output"
)]
pub(super) async fn run(ask: &ConnectionArgs, action: EngineAction) -> Result<ExitCode> {
    // After the load, the new adapter's blocks would look the same.
    let earlier_holders = match &action {
        EngineAction::LoadAdapter { name, .. } => {
            let listing = tokio::time::timeout(INDEX_TIMEOUT, indexed_engines(ask)).await;
            holders_of(name, listing.ok().flatten().unwrap_or_default())
        }
        _ => Vec::new(),
    };

    let url = format!("{}/v1/pool/administer", ask.http_url());
    let request = Administration::from(action);
    let timeout = Duration::from_secs(request.timeout_s.into()) + MARGIN;
    let body = serde_json::to_string(&request)?;

    let (status, text) = ask.http_within(timeout, "POST", &url, Some(body)).await?;
    // A scorer of 0.1.0 (Raft 5) takes the request for a drain that lacks its endpoint.
    let is_older_scorer = status == 422 && text.contains("`endpoint`");
    if is_older_scorer || (status == 404 && !text.contains("engine")) {
        bail!("{url}: no pool there; ask a gateway, a picker, or a standalone with endpoints");
    }
    if status != 200 {
        bail!("{url}: {status}: {}", text.trim());
    }
    let outcomes: AdminCallResults =
        serde_json::from_str(&text).with_context(|| format!("the response from {url}"))?;

    if ask.json {
        println!("{}", text.trim());
    } else {
        let mut table = Table::new(["endpoint", "address", "outcome", "answer"]);
        for outcome in &outcomes.engines {
            table.row(row(outcome));
        }
        print!("{}", table.render());
    }

    if is_replaced(&earlier_holders, &outcomes) {
        eprintln!("kvatlas: {REPLACED_ADAPTER}");
    }

    if outcomes.is_ok() {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

/// `None` if the process has no scorer that answers. The command works without one.
async fn indexed_engines(ask: &ConnectionArgs) -> Option<Vec<EndpointInfo>> {
    let url = ask.known_grpc_url().await?;
    let connection = ask.connect(&url).await.ok()?;
    list_endpoints(&mut index_client(connection), &url)
        .await
        .ok()
}

/// The addresses of the engines that have stored blocks of the adapter.
fn holders_of(adapter: &str, engines: Vec<EndpointInfo>) -> Vec<String> {
    let is_holder = |engine: &EndpointInfo| {
        let mut spaces = engine.spaces.iter();
        spaces.any(|space| space.lora.as_deref() == Some(adapter))
    };
    let holders = engines.into_iter().filter(is_holder);
    holders.map(|engine| engine.address).collect()
}

/// An engine that still has the adapter rejects the load, so a repeated command replaces nothing.
fn is_replaced(earlier_holders: &[String], outcomes: &AdminCallResults) -> bool {
    let mut loaded = outcomes.engines.iter().filter(|engine| engine.ok);
    loaded.any(|engine| {
        // Events may name an engine without its port.
        let names = [engine.address.to_string(), engine.address.ip().to_string()];
        names.iter().any(|name| earlier_holders.contains(name))
    })
}

fn row(outcome: &EngineAdminCallResult) -> [String; 4] {
    let answer = match (&outcome.error, &outcome.body) {
        (Some(error), _) => error.clone(),
        (None, Value::String(text)) => format!("{:.ANSWER_CHARS$}", text.trim()),
        (None, body) => format!("{:.ANSWER_CHARS$}", body.to_string()),
    };
    let verdict = match outcome.status {
        _ if outcome.ok => "ok".to_owned(),
        Some(status) => format!("failed ({status})"),
        None => "failed".to_owned(),
    };
    [
        outcome.name.clone(),
        outcome.address.to_string(),
        verdict,
        answer,
    ]
}

#[cfg(test)]
mod tests {
    use proto_api::v1::Space;

    use super::*;

    #[test]
    fn adapter_is_replaced_only_where_an_engine_with_its_blocks_loads_it() {
        for (holder, adapter, is_loaded, expected) in [
            ("10.0.0.1:8000", "sql", true, true),
            ("10.0.0.1", "sql", true, true),
            ("10.0.0.1:8000", "sql", false, false),
            ("10.0.0.1:8000", "chat", true, false),
            ("10.0.0.2:8000", "sql", true, false),
        ] {
            let indexed = EndpointInfo {
                address: holder.to_owned(),
                spaces: vec![Space {
                    lora: Some(adapter.to_owned()),
                    ..Default::default()
                }],
                ..Default::default()
            };
            let outcomes = AdminCallResults {
                engines: vec![EngineAdminCallResult {
                    name: String::new(),
                    address: "10.0.0.1:8000".parse().unwrap(),
                    ok: is_loaded,
                    status: None,
                    body: Value::Null,
                    error: None,
                }],
            };

            let found = is_replaced(&holders_of("sql", vec![indexed]), &outcomes);

            assert_eq!(found, expected, "{holder} {adapter} {is_loaded}");
        }
    }
}
