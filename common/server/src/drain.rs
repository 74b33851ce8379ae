//! Runs the roles of a process and shuts them down gracefully.
//!
//! SIGTERM or SIGINT (or the end of any role) cancels the token that every
//! role holds; roles then have the grace period to finish. A second signal
//! ends the process at once.

use std::collections::BTreeMap;
use std::error::Error;
use std::future::Future;
use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

pub type RoleError = Box<dyn Error + Send + Sync>;

/// The output of a role: `()`, or a `Result` if the role can fail.
pub trait IntoRoleResult: Send + 'static {
    fn into_result(self) -> Result<(), RoleError>;
}

impl IntoRoleResult for () {
    fn into_result(self) -> Result<(), RoleError> {
        Ok(())
    }
}

impl<E: Into<RoleError> + Send + 'static> IntoRoleResult for Result<(), E> {
    fn into_result(self) -> Result<(), RoleError> {
        self.map_err(Into::into)
    }
}

#[derive(Debug)]
pub struct RoleTasks {
    stop: CancellationToken,
    tasks: JoinSet<Result<(), RoleError>>,
    names: BTreeMap<Id, String>,
}

/// Why the process did not end as it should.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("{role} failed")]
    Failed {
        role: String,
        #[source]
        source: RoleError,
    },
    #[error("{role} ended without being asked to")]
    Ended { role: String },
    #[error("{role} panicked; the log says where")]
    Panicked { role: String },
    #[error("still running after the grace period of {grace:?}: {}", roles.join(", "))]
    Overdue { roles: Vec<String>, grace: Duration },
}

impl ServeError {
    /// The exit code of the process: 1 for a failure, 3 for a drain that did
    /// not end in time. 2 is a wrong command line or configuration.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Failed { .. } | Self::Ended { .. } | Self::Panicked { .. } => 1,
            Self::Overdue { .. } => 3,
        }
    }
}

impl RoleTasks {
    /// Cancelling `stop` asks all roles to end.
    #[must_use]
    pub fn new(stop: CancellationToken) -> Self {
        Self {
            stop,
            tasks: JoinSet::new(),
            names: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn stop(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Starts a role. The role must run until the token of [`RoleTasks::stop`] is cancelled, and then
    /// return.
    pub fn spawn(
        &mut self,
        name: impl Into<String>,
        role: impl Future<Output: IntoRoleResult> + Send + 'static,
    ) {
        self.spawn_boxed(
            name.into(),
            Box::pin(async move { role.await.into_result() }),
        );
    }

    /// Not generic, so that tokio's code for a task is compiled once for all roles.
    fn spawn_boxed(&mut self, name: String, role: BoxFuture<'static, Result<(), RoleError>>) {
        let task = self.tasks.spawn(role);
        self.names.insert(task.id(), name);
    }

    /// Waits until all roles have ended. A role that fails or ends early cancels the token. After
    /// the cancellation the remaining roles have `grace` to end.
    ///
    /// # Errors
    /// The first failure, or else the roles that did not end in time.
    pub fn serve(mut self, grace: Duration) -> BoxFuture<'static, Result<(), ServeError>> {
        Box::pin(async move {
            let stop = self.stop.clone();
            let first_end = stop
                .run_until_cancelled(self.tasks.join_next_with_id())
                .await;
            let mut first_failure = match first_end {
                // A role may react to the cancellation before this task sees it.
                Some(Some(ended)) => self.failure(ended, !stop.is_cancelled()),
                // The token was cancelled, or there never was a role.
                None | Some(None) => None,
            };

            stop.cancel();
            let join_remaining = async {
                while let Some(ended) = self.tasks.join_next_with_id().await {
                    let failure = self.failure(ended, false);
                    if first_failure.is_none() {
                        first_failure = failure;
                    }
                }
            };
            let is_drained = tokio::time::timeout(grace, join_remaining).await.is_ok();
            if is_drained {
                return first_failure.map_or(Ok(()), Err);
            }

            let roles: Vec<String> = self.names.into_values().collect();
            tracing::error!(?roles, ?grace, "cut off after the grace period");
            self.tasks.shutdown().await;
            Err(first_failure.unwrap_or(ServeError::Overdue { roles, grace }))
        })
    }

    /// Logs the end of a role, and returns the failure that it means. `is_early` says that nobody
    /// had asked the role to end.
    fn failure(
        &mut self,
        ended: Result<(Id, Result<(), RoleError>), JoinError>,
        is_early: bool,
    ) -> Option<ServeError> {
        let id = match &ended {
            Ok((id, _)) => *id,
            Err(error) => error.id(),
        };
        let role = self.names.remove(&id).unwrap_or_default();

        let failure = match ended {
            Ok((_, Ok(()))) if is_early => ServeError::Ended { role },
            Ok((_, Ok(()))) => {
                tracing::debug!(role, "ended");
                return None;
            }
            Ok((_, Err(source))) => ServeError::Failed { role, source },
            Err(error) if error.is_panic() => ServeError::Panicked { role },
            Err(_) => ServeError::Ended { role },
        };

        tracing::error!(error = %failure, cause = failure.source().map(tracing::field::display));
        Some(failure)
    }
}

/// The exit code after a second SIGTERM or SIGINT.
pub const FORCED_EXIT_CODE: i32 = 130;

/// From now on the first SIGTERM or SIGINT cancels `token`, and the next one
/// ends the process with [`FORCED_EXIT_CODE`]. Call it once, inside a tokio
/// runtime, before any role starts.
///
/// # Errors
/// If a signal handler cannot be installed.
pub fn cancel_on_signal(token: CancellationToken) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    tokio::spawn(async move {
        let first = next_signal(&mut terminate, &mut interrupt).await;
        tracing::info!(
            signal = first,
            "draining; send the signal again to exit immediately"
        );
        token.cancel();

        let second = next_signal(&mut terminate, &mut interrupt).await;
        tracing::warn!(signal = second, "ending without drain");
        crate::telemetry::flush_log_unless_stalled();
        std::process::exit(FORCED_EXIT_CODE);
    });
    Ok(())
}

async fn next_signal(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    fn roles() -> RoleTasks {
        RoleTasks::new(CancellationToken::new())
    }

    async fn obedient(stop: CancellationToken) -> io::Result<()> {
        stop.cancelled().await;
        Ok(())
    }

    #[tokio::test]
    async fn cancelled_roles_shut_down_without_error() {
        let mut roles = roles();
        roles.spawn("a", obedient(roles.stop()));
        roles.spawn("b", obedient(roles.stop()));
        roles.stop().cancel();
        roles.serve(GRACE).await.unwrap();
    }

    #[tokio::test]
    async fn failed_role_is_reported_and_stops_other_roles() {
        let mut roles = roles();
        let stop = roles.stop();
        roles.spawn("scorer", obedient(stop.clone()));
        roles.spawn("store", async { Err(io::Error::other("disk is full")) });
        let error = roles.serve(GRACE).await.unwrap_err();
        assert_eq!(error.to_string(), "store failed");
        assert_eq!(error.source().unwrap().to_string(), "disk is full");
        assert_eq!(error.exit_code(), 1);
        assert!(stop.is_cancelled());
    }

    #[tokio::test]
    async fn a_role_that_ends_unasked_or_panics_is_a_failure() {
        let mut ending = roles();
        ending.spawn("scorer", async { io::Result::Ok(()) });
        let error = ending.serve(GRACE).await.unwrap_err();
        assert_eq!(error.to_string(), "scorer ended without being asked to");

        let mut panicking = roles();
        panicking.spawn("store", async { panic!("on purpose") as io::Result<()> });
        let error = panicking.serve(GRACE).await.unwrap_err();
        assert_eq!(error.to_string(), "store panicked; the log says where");
    }

    #[tokio::test]
    async fn role_that_exits_right_after_cancellation_is_no_failure() {
        let mut roles = roles();
        let stop = roles.stop();
        roles.spawn("quick", async move {
            stop.cancel();
            io::Result::Ok(())
        });
        roles.serve(GRACE).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn role_that_exceeds_grace_period_is_named_in_the_error() {
        let mut roles = roles();
        roles.spawn("quick", obedient(roles.stop()));
        roles.spawn("stuck", pending::<io::Result<()>>());

        roles.stop().cancel();
        let error = roles.serve(GRACE).await.unwrap_err();

        assert_eq!(
            error.to_string(),
            "still running after the grace period of 30s: stuck"
        );
        assert_eq!(error.exit_code(), 3);
    }
}
