//! The connection to the one server that holds the prefix's keys.
//!
//! In every topology all keys are on one node, so commands need no routing. The node is looked up
//! again after a connection error, a redirect or a timeout.

mod answer;
mod locate;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, Pipeline, ScriptInvocation};

pub(crate) use answer::{HashFields, ScriptReply, flat_pairs};
pub(crate) use locate::check_tls;

use crate::error::LinkError;
use crate::server::ServerInfo;
use crate::settings::RedisSettings;

/// The time limit of one command, and of connecting.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A lazy connection to the current master. Clones share it.
#[derive(Clone)]
pub(crate) struct Link {
    shared: Arc<LinkState>,
}

struct LinkState {
    settings: Arc<RedisSettings>,
    current: Mutex<Option<Connected>>,
    /// Held by the one task that connects.
    connecting: tokio::sync::Mutex<()>,
    /// The command timeout plus the time that a command may block.
    response_timeout: Duration,
    /// Counts connections, to number them.
    connects: AtomicU64,
}

#[derive(Clone)]
struct Connected {
    number: u64,
    connection: MultiplexedConnection,
    server: Arc<ServerInfo>,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The settings hold credentials.
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

impl Link {
    /// A link whose commands may wait on the server for as long as `blocking`.
    pub(crate) fn new(settings: Arc<RedisSettings>, blocking: Duration) -> Self {
        let response_timeout = COMMAND_TIMEOUT + blocking;
        Self {
            shared: Arc::new(LinkState {
                settings,
                current: Mutex::new(None),
                connecting: tokio::sync::Mutex::new(()),
                response_timeout,
                connects: AtomicU64::new(0),
            }),
        }
    }

    /// Runs a script, with the server's identity appended as its last argument.
    pub(crate) async fn script(
        &self,
        invocation: &mut ScriptInvocation<'_>,
    ) -> Result<ScriptReply, LinkError> {
        let mut connected = self.connected().await?;
        invocation.arg(connected.server.identity.as_str());
        let answered = invocation.invoke_async(&mut connected.connection).await;
        self.check_reply(&connected, answered)
    }

    pub(crate) async fn command<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, LinkError> {
        let mut connected = self.connected().await?;
        let answered = command.query_async(&mut connected.connection).await;
        self.check_reply(&connected, answered)
    }

    pub(crate) async fn commands<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<T, LinkError> {
        let mut connected = self.connected().await?;
        let answered = commands.query_async(&mut connected.connection).await;
        self.check_reply(&connected, answered)
    }

    /// Drops the connection; the next command looks the server up again.
    pub(crate) fn disconnect(&self) {
        *self.shared.current.lock() = None;
    }

    /// The server's `INFO`, at most about a second old.
    pub(crate) async fn server(&self) -> Result<Arc<ServerInfo>, LinkError> {
        Ok(self.connected().await?.server)
    }

    async fn connected(&self) -> Result<Connected, LinkError> {
        let recent = |connected: &Connected| connected.server.is_recent();
        if let Some(connected) = self.current().filter(recent) {
            return Ok(connected);
        }
        let _connecting = self.shared.connecting.lock().await;
        let connected = match self.current() {
            Some(connected) if recent(&connected) => return Ok(connected),
            Some(mut connected) => {
                let asked = ServerInfo::read(&mut connected.connection).await;
                let server = asked.inspect_err(|_| self.disconnect())?;
                Connected {
                    server: Arc::new(server),
                    ..connected
                }
            }
            None => self.connect().await?,
        };
        *self.shared.current.lock() = Some(connected.clone());
        Ok(connected)
    }

    async fn connect(&self) -> Result<Connected, LinkError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(COMMAND_TIMEOUT))
            .set_response_timeout(Some(self.shared.response_timeout));
        let looked_up = locate::master(&self.shared.settings, &config);
        let limit = 3 * COMMAND_TIMEOUT;
        let (connection, server) = tokio::time::timeout(limit, looked_up)
            .await
            .map_err(|_| LinkError::Redis(format!("no server found within {limit:?}")))??;
        let number = self.shared.connects.fetch_add(1, Ordering::Relaxed) + 1;
        Ok(Connected {
            number,
            connection,
            server: Arc::new(server),
        })
    }

    fn current(&self) -> Option<Connected> {
        self.shared.current.lock().clone()
    }

    /// Drops the connection after any error but a plain refusal.
    fn check_reply<T>(
        &self,
        used: &Connected,
        answered: redis::RedisResult<T>,
    ) -> Result<T, LinkError> {
        answered.map_err(|error| {
            if !is_refusal_only(&error) {
                let mut current = self.shared.current.lock();
                if current
                    .as_ref()
                    .is_some_and(|now| now.number == used.number)
                {
                    *current = None;
                }
            }
            error.into()
        })
    }
}

/// Whether the right server refused only this command, so that the connection stays usable.
fn is_refusal_only(error: &redis::RedisError) -> bool {
    matches!(
        error.code(),
        Some("OOM" | "ERR" | "BUSY" | "NOPERM" | "NOREPLICAS")
    )
}
