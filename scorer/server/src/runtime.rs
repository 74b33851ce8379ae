//! A separate runtime for the scorer's gRPC and HTTP servers.
//!
//! In a process that also ingests and applies events (`kvatlas standalone`), queries in a shared
//! runtime would wait behind a flood of events. `loadtest-bench score` measures the
//! p99 of `Score` while events are applied.

use std::future::Future;
use std::io;

use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// Tokio resumes a task that has yielded when no other task can run, or after this many polls.
/// Admission yields to read all queries that have arrived, and the default of 61 would cut that short.
const POLLS_BETWEEN_EVENTS_MAX: u32 = 4096;

#[derive(Debug)]
pub struct ScoringRuntime(Option<Runtime>);

impl ScoringRuntime {
    /// Starts one thread per core.
    pub fn new() -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.thread_name("answering").enable_all();
        builder.event_interval(POLLS_BETWEEN_EVENTS_MAX);
        builder.build().map(|runtime| Self(Some(runtime)))
    }

    /// Runs `work` on this runtime, and propagates its panic. Dropping the future aborts `work`.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let Some(runtime) = &self.0 else {
            return work.await;
        };
        match AbortOnDropHandle::new(runtime.spawn(work)).await {
            Ok(done) => done,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // Only a shutdown cancels the task, and `self` is not dropped while borrowed.
                Err(_) => std::future::pending().await,
            },
        }
    }
}

impl Drop for ScoringRuntime {
    fn drop(&mut self) {
        // A blocking shutdown panics inside another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn scoring_runtime_runs_while_the_callers_runtime_is_blocked() {
        let runtime = ScoringRuntime::new().unwrap();
        let (asked, query) = tokio::sync::oneshot::channel::<u32>();
        let (answer, answered) = std::sync::mpsc::sync_channel(1);
        let work = async move {
            let number = query.await.unwrap();
            answer.send(number + 1).unwrap();
        };

        let running = runtime.run(work);
        let busy = async {
            // Let the work begin.
            tokio::task::yield_now().await;
            asked.send(41).unwrap();
            // This runtime's only thread waits here and polls nothing.
            answered.recv_timeout(Duration::from_secs(60))
        };

        let ((), answer) = tokio::join!(running, busy);
        assert_eq!(answer, Ok(42));
    }

    #[tokio::test]
    async fn scoring_runtime_cancels_work_when_the_caller_drops_it() {
        let runtime = ScoringRuntime::new().unwrap();
        let (held, gone) = tokio::sync::oneshot::channel::<()>();
        let work = async move {
            let _held = held;
            std::future::pending::<()>().await;
        };

        {
            let running = runtime.run(work);
            tokio::pin!(running);
            assert!(futures::poll!(&mut running).is_pending());
        }

        let ended = tokio::time::timeout(Duration::from_secs(60), gone).await;
        assert!(matches!(ended, Ok(Err(_))), "{ended:?}");
    }
}
