//! The commands of `kvatlas pool` that administer engines.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use router_admin::Administration;
use router_monitor::{AdminCallResults, EngineAdminCallResult};
use serde_json::Value;

use super::cache_notes::{fetch_index, notes};
use crate::cli::{ConnectionArgs, EngineAction};
use crate::compat;
use crate::table::{Table, escaped};

/// The time that the process may take beyond the timeout of its engines.
const MARGIN: Duration = Duration::from_secs(10);

/// The most characters of an engine's answer in the table.
const ANSWER_CHARS: usize = 200;

/// Prints each engine's outcome. Exits with status 1 unless all have succeeded.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the outcomes are this command's output"
)]
pub(super) async fn run(ask: &ConnectionArgs, action: EngineAction) -> Result<ExitCode> {
    let request = Administration::from(action);
    let index = fetch_index(ask, &request.action).await;

    let url = format!("{}/v1/pool/administer", ask.http_url());
    let timeout = Duration::from_secs(request.timeout_s.into()) + MARGIN;
    let body = serde_json::to_string(&request)?;

    let (status, text) = ask.http_within(timeout, "POST", &url, Some(body)).await?;
    // A scorer of 0.1.0 (Raft 5) takes the request for a drain that lacks its endpoint.
    let is_older_scorer = status == 422 && text.contains("`endpoint`");
    if is_older_scorer || (status == 404 && !text.contains("engine")) {
        bail!("{url}: no pool there; ask a gateway, a picker, or a standalone with endpoints");
    }
    if compat::lacks_offloaded_reset(status, &text) {
        bail!(
            "{url}: this process is of version 0.5.0 or older and does not know --offloaded, so nothing \
             was reset. Upgrade it, or for vLLM run `kvatlas pool post \
             '/reset_prefix_cache?reset_external=true'`"
        );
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

    for note in notes(&request.action, index.as_deref(), &outcomes) {
        eprintln!("kvatlas: {}", escaped(&note));
    }

    if outcomes.is_ok() {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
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
