//! Callers that must never be left without an answer.
//!
//! Like any client of a replicated service, a caller prefers ready scorers and tries the next one
//! if a call fails.

use std::time::Duration;

use loadtest_testbed::{Port, http};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::client::{Client, is_transport_error, longest_match};
use crate::cluster::Cluster;
use crate::findings::Findings;
use crate::fleet::{ANCHOR_BLOCKS, MODEL, anchor};

/// Between two readiness probes.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Between two calls of one caller.
const PACE: Duration = Duration::from_millis(2);

const CALLERS: usize = 3;

/// The callers run until the result is dropped.
pub(crate) fn start(cluster: &Cluster, findings: &Findings) -> anyhow::Result<JoinSet<()>> {
    let scorers = &cluster.scorers;
    let mut tasks = JoinSet::new();
    let mut ready = Vec::new();
    for scorer in scorers {
        let (sender, receiver) = watch::channel(true);
        let url = scorer.member.server.url(Port::Http) + "/readyz";
        tasks.spawn(probe(url, sender));
        ready.push(receiver);
    }
    for offset in 0..CALLERS {
        let clients = scorers.iter().map(|scorer| Client::new(scorer.grpc));
        let caller = Caller {
            clients: clients.collect::<Result<_, _>>()?,
            ready: ready.clone(),
            offset,
            pause: PACE * cluster.settings.pause_factor,
            findings: findings.clone(),
        };
        tasks.spawn(caller.run());
    }
    Ok(tasks)
}

async fn probe(url: String, ready: watch::Sender<bool>) {
    loop {
        ready.send_replace(http::get(&url).await.is_ok());
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}

struct Caller {
    clients: Vec<Client>,
    ready: Vec<watch::Receiver<bool>>,
    offset: usize,
    pause: Duration,
    findings: Findings,
}

impl Caller {
    async fn run(mut self) {
        loop {
            self.findings.count("scores", 1);
            if let Err(tried) = self.call().await {
                self.findings.count("scores_failed", 1);
                let what = format!("no scorer answers a call: {}", tried.join("; "));
                self.findings.violation("availability", what);
            }
            tokio::time::sleep(self.pause).await;
        }
    }

    /// Asks each scorer at most once, ready ones first.
    async fn call(&mut self) -> Result<(), Vec<String>> {
        self.offset += 1;
        let count = self.clients.len();
        let mut order: Vec<_> = (0..count)
            .map(|step| (self.offset + step) % count)
            .collect();
        order.sort_by_key(|index| !*self.ready[*index].borrow());
        let mut tried = Vec::new();
        for index in order {
            let Err(status) = self.ask(index).await else {
                return Ok(());
            };
            let code = status.code();
            tried.push(format!("scorer {index}: {code:?} {}", status.message()));
            let is_transient = matches!(code, Code::Unavailable | Code::Unknown | Code::Cancelled);
            if !is_transient && !is_transport_error(&status) {
                break;
            }
            self.findings.count("scores_retried", 1);
        }
        Err(tried)
    }

    /// The anchor holds this prompt for the whole run, so an answer without it had no index.
    async fn ask(&mut self, index: usize) -> Result<(), Status> {
        let answer = self.clients[index].score_tokens(MODEL, &anchor()).await?;
        let best = longest_match(&answer);
        if best != ANCHOR_BLOCKS {
            let what = format!(
                "scorer {index} answers without an index: the best endpoint has {best} of \
                 {ANCHOR_BLOCKS} blocks ({:?}, revision {}, age {} ms)",
                answer.state(),
                answer.revision,
                answer.age_ms
            );
            self.findings.violation("decision without an index", what);
        }
        Ok(())
    }
}
