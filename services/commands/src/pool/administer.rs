//! The commands of `kvatlas pool` that administer engines.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use common_engine::Action;
use pool_monitor::EngineAdminCallResult;
use router_admin::{Administration, AdministrationOutcome};
use serde_json::Value;

use crate::cli::{ConnectionArgs, EngineAction};
use crate::table::{Table, escaped};

/// The time that the process may take beyond the timeouts of its engines, mainly to ask for their tiers.
const MARGIN: Duration = Duration::from_secs(120);

const REFUSED_RESET: &str = "an engine refuses a reset while it runs requests. Pause the engines with \
    `kvatlas pool pause`, or drain one with `kvatlas pool drain ENDPOINT --wait`, and repeat the reset";

const ONLY_LOADED: &str = "this process is of version 0.6.0 or older, and has only loaded the weights. The \
    old weights' caches answer until `kvatlas pool reset --offloaded` has emptied them at paused engines";

const UNFINISHED: &str = "no outcome is known. If `kvatlas pool` shows engines as asleep, repeat the command \
    before you resume them";

const LACKS_ROUTE: &str =
    "an engine lacks the route for this command. vLLM needs VLLM_SERVER_DEV_MODE=1";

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

    let url = format!("{}/v1/pool/administer", ask.http_url());
    let timeout =
        Duration::from_secs(request.timeout_s.into()) * Administration::STEPS_MAX + MARGIN;
    let body = serde_json::to_string(&request)?;

    let answer = ask.http_within(timeout, "POST", &url, Some(body)).await;
    let (status, text) = match request.action {
        Action::LoadWeights { .. } | Action::LoadAdapter { .. } => answer.context(UNFINISHED)?,
        _ => answer?,
    };
    if status == 404 && !text.contains("engine") {
        bail!("{url}: no pool there; ask a gateway, a picker, or a standalone with endpoints");
    }
    if status == 409 {
        bail!("{}", escaped(text.trim()));
    }
    if status != 200 {
        bail!("{url}: {status}: {}", text.trim());
    }
    let outcomes: AdministrationOutcome =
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

    for note in notes(&request.action, &outcomes) {
        eprintln!("kvatlas: {}", escaped(note));
    }

    if outcomes.is_ok() {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

fn notes<'a>(action: &Action, outcomes: &'a AdministrationOutcome) -> Vec<&'a str> {
    // SGLang refuses with the status 400.
    let is_busy = |engine: &EngineAdminCallResult| {
        engine.body["success"] == false || engine.status == Some(400)
    };

    let lacks_route = outcomes
        .engines
        .iter()
        .any(|engine| engine.status == Some(404));

    match action {
        Action::Pause | Action::Resume | Action::Reset | Action::ResetOffloaded if lacks_route => {
            vec![LACKS_ROUTE]
        }
        Action::Reset | Action::ResetOffloaded if outcomes.engines.iter().any(is_busy) => {
            vec![REFUSED_RESET]
        }
        Action::LoadWeights { .. } if outcomes.paused.is_none() => vec![ONLY_LOADED],
        _ => outcomes.problems.iter().map(String::as_str).collect(),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn outcome(status: u16, body: &Value) -> AdministrationOutcome {
        let engine = json!({"name": "a", "address": "10.0.0.1:1", "ok": false, "status": status, "body": body});
        serde_json::from_value(json!({"engines": [engine]})).unwrap()
    }

    #[test]
    fn only_a_reset_of_a_busy_engine_is_advised_to_pause_first() {
        for (status, body, advice) in [
            (200, json!({"success": false}), Some(REFUSED_RESET)),
            (400, json!("Flush cache failed."), Some(REFUSED_RESET)),
            (404, json!({"detail": "Not Found"}), Some(LACKS_ROUTE)),
            (200, json!({"success": true}), None),
        ] {
            for action in [Action::Reset, Action::ResetOffloaded] {
                let expected = Vec::from_iter(advice);
                assert_eq!(notes(&action, &outcome(status, &body)), expected);
            }
        }
    }

    #[test]
    fn load_weights_says_that_an_older_process_has_only_loaded() {
        let action = Action::LoadWeights {
            path: "/new".to_owned(),
        };

        assert_eq!(notes(&action, &outcome(200, &Value::Null)), [ONLY_LOADED]);
    }
}
