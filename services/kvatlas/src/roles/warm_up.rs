//! Keeps a front end unready until it knows its engines and has their tokenizers. Until then, requests
//! are compared as text, and conversations may leave their engines.

use std::sync::Arc;
use std::time::Duration;

use common_server::admin::ReadinessConditionHandle;
use pool_monitor::Engines;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Process;
use super::pool::Pool;
use super::scorer::TokenizerWaiter;

/// How long callers that do not wait for readiness are held back.
const BRIEF_WAIT: Duration = Duration::from_secs(2);

pub(super) struct WarmUpReadinessWaiter {
    engines: Arc<Engines>,
    tokenizers: Option<TokenizerWaiter>,
    gate: ReadinessConditionHandle,
}

impl WarmUpReadinessWaiter {
    /// There are `tokenizers` if the scorer is in this process.
    pub(super) fn new(pool: &Pool, tokenizers: Option<TokenizerWaiter>, process: &Process) -> Self {
        Self {
            engines: Arc::clone(&pool.engines),
            tokenizers,
            gate: process.readiness.gate("engines"),
        }
    }

    /// The returned value becomes true when the warm-up has ended.
    pub(super) fn spawn(self, process: &mut Process) -> watch::Receiver<bool> {
        let (done, is_warm) = watch::channel(false);
        process.spawn_until_stop("engines", self.run(done));
        is_warm
    }

    /// Never returns, because a dropped gate is not ready.
    async fn run(self, done: watch::Sender<bool>) {
        self.gate
            .not_ready("the first check of each engine has not ended");
        self.engines.asked().await;

        if let Some(tokenizers) = self.tokenizers {
            self.gate
                .not_ready("the tokenizers of the engines' models are loading");
            tokenizers.load().await;
        }

        self.gate.ready();
        done.send_replace(true);
        std::future::pending::<()>().await;
    }
}

pub(super) async fn wait_briefly(mut is_warm: watch::Receiver<bool>) {
    let _ = timeout(BRIEF_WAIT, is_warm.wait_for(|is_warm| *is_warm)).await;
}

/// False until the warm-up has ended, and from then on as `readiness`.
pub(super) fn once_warm(
    mut readiness: watch::Receiver<bool>,
    mut is_warm: watch::Receiver<bool>,
) -> watch::Receiver<bool> {
    let (sender, combined) = watch::channel(false);
    tokio::spawn(async move {
        if is_warm.wait_for(|is_warm| *is_warm).await.is_err() {
            return;
        }

        readiness.mark_changed();
        while readiness.changed().await.is_ok() {
            sender.send_replace(*readiness.borrow_and_update());
        }
    });
    combined
}
