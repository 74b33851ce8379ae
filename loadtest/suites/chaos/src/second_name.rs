//! Checks that a ready scorer answers as the others do (I26), also for text prompts and for a model's
//! alias (its second served name).
//!
//! Events carry only an engine's first name. A scorer learns the second from an ingestor that has
//! asked the engine, or from another scorer, so a new scorer can lack it although it has the index.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::routing::get;
use axum::{Json, Router};
use loadtest_testbed::{LIMIT, loopback, retry};
use proto_api::v1::score_request::Input;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::client::{Client, longest_match};
use crate::findings::FindingsRecorder;
use crate::fleet::{ANCHOR_BLOCKS, MODEL, anchor};
use crate::scheduler::is_transient;
use crate::uptime::ProcessUptimeTracker;

const SECOND_NAME: &str = "chaos-latest";

const TEXT: &str = "Which engine has read this before?";

/// Serves the model list of an engine with both names, as a task of `tasks`.
pub(crate) async fn serve_names(tasks: &mut JoinSet<()>) -> Result<SocketAddr> {
    let models =
        [MODEL, SECOND_NAME].map(|id| json!({"id": id, "owned_by": "vllm", "root": "/model"}));
    let routes = Router::new()
        .route("/v1/models", get(Json(json!({"data": models}))))
        .route("/version", get(Json(json!({"version": "0.32.0"}))));

    let listener = TcpListener::bind(loopback(0)).await?;
    let address = listener.local_addr()?;
    tasks.spawn(async { drop(axum::serve(listener, routes).await) });
    Ok(address)
}

/// The parts of a scorer's answers that do not change with the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LoadIndependentAnswers {
    anchor_blocks: u32,
    text_tokens: u32,
}

async fn ask(client: &mut Client) -> Result<LoadIndependentAnswers, Status> {
    let by_tokens = client.score_tokens(SECOND_NAME, &anchor()).await?;
    let by_text = client.score(SECOND_NAME, Input::Text(TEXT.into())).await?;
    Ok(LoadIndependentAnswers {
        anchor_blocks: longest_match(&by_tokens),
        text_tokens: by_text.prompt_tokens,
    })
}

pub(crate) struct ComparedScorer {
    name: String,
    client: Client,
    uptime: ProcessUptimeTracker,
    /// The latest answers that had the anchor's blocks, and when they were asked for.
    complete: (LoadIndependentAnswers, Instant),
    /// `None` from an answer without the anchor's blocks until the next complete one.
    complete_since: Option<Instant>,
}

impl ComparedScorer {
    /// Waits until the scorer knows the second name.
    pub(crate) async fn new(
        name: String,
        mut client: Client,
        uptime: ProcessUptimeTracker,
    ) -> Result<Self> {
        let answers = retry(LIMIT, async || {
            let answers = ask(&mut client).await?;
            let is_complete = answers.anchor_blocks == ANCHOR_BLOCKS;
            ensure!(is_complete, "{name} says {answers:?} for {SECOND_NAME}");
            Ok(answers)
        })
        .await?;

        let now = Instant::now();
        Ok(Self {
            name,
            client,
            uptime,
            complete: (answers, now),
            complete_since: Some(now),
        })
    }

    /// Whether a scorer that started after `time` could copy from this one.
    fn has_served_since(&self, time: Instant) -> bool {
        self.complete_since.is_some_and(|since| since <= time) && self.uptime.is_ready_since(time)
    }
}

/// Runs until aborted, or until the store has lost writes and perhaps the anchor.
pub(crate) async fn compare(
    mut scorers: Vec<ComparedScorer>,
    pause: Duration,
    findings: FindingsRecorder,
) {
    loop {
        sleep(pause).await;
        scorers.rotate_left(1);
        let [scorer, others @ ..] = &mut scorers[..] else {
            return;
        };

        let sent = Instant::now();
        let answers = match ask(&mut scorer.client).await {
            _ if findings.positions_may_go_back() => return,
            // The schedulers judge availability. A missing tokenizer is a failed precondition.
            Err(status) if is_transient(&status) && status.code() != Code::FailedPrecondition => {
                continue;
            }
            answers => answers.map_err(|status| status.message().to_owned()),
        };

        let (_, complete_at) = scorer.complete;
        let reference = others
            .iter()
            .find(|other| other.has_served_since(complete_at));
        if let Some(other) = reference
            && scorer.uptime.is_ready_since(sent)
        {
            findings.count("scorers_compared", 1);
            let (expected, _) = other.complete;
            if answers != Ok(expected) {
                let what = format!(
                    "{} is ready and says {answers:?} for {SECOND_NAME}, but {} says {expected:?}",
                    scorer.name, other.name
                );
                findings.violation("I26 readiness", what);
            }
        }

        match answers {
            Ok(answers) if answers.anchor_blocks == ANCHOR_BLOCKS => {
                scorer.complete = (answers, sent);
                scorer.complete_since.get_or_insert_with(Instant::now);
            }
            _ => scorer.complete_since = None,
        }
    }
}
