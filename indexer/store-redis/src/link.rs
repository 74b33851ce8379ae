//! The connection to the one server that holds the prefix's keys.
//!
//! In every topology all keys are on one node, so commands need no routing. The node is
//! looked up again when it refuses, moves or falls silent.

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

/// How long one command may take, and connecting.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to the server in force, made when it is needed. Clones share it.
#[derive(Clone)]
pub(crate) struct Link {
    shared: Arc<LinkState>,
}

struct LinkState {
    settings: Arc<RedisSettings>,
    current: Mutex<Option<Connected>>,
    /// One connects; the others wait for it.
    connecting: tokio::sync::Mutex<()>,
    /// What a reply may take beyond the command's own time.
    patience: Duration,
    /// Connections made so far, to tell one from the next.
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
        // Options hold passwords.
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

impl Link {
    /// A link whose commands may wait on the server for as long as `blocking`.
    pub(crate) fn new(settings: Arc<RedisSettings>, blocking: Duration) -> Self {
        let patience = COMMAND_TIMEOUT + blocking;
        Self {
            shared: Arc::new(LinkState {
                settings,
                current: Mutex::new(None),
                connecting: tokio::sync::Mutex::new(()),
                patience,
                connects: AtomicU64::new(0),
            }),
        }
    }

    /// Runs a script. Its last argument becomes the server's identity.
    pub(crate) async fn script(
        &self,
        invocation: &mut ScriptInvocation<'_>,
    ) -> Result<ScriptReply, LinkError> {
        let mut connected = self.connected().await?;
        invocation.arg(connected.server.identity.as_str());
        let answered = invocation.invoke_async(&mut connected.connection).await;
        self.seen(&connected, answered)
    }

    pub(crate) async fn command<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, LinkError> {
        let mut connected = self.connected().await?;
        let answered = command.query_async(&mut connected.connection).await;
        self.seen(&connected, answered)
    }

    pub(crate) async fn commands<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<T, LinkError> {
        let mut connected = self.connected().await?;
        let answered = commands.query_async(&mut connected.connection).await;
        self.seen(&connected, answered)
    }

    /// Lets the connection go; the next command looks the server up anew.
    pub(crate) fn disconnect(&self) {
        *self.shared.current.lock() = None;
    }

    /// What the server has said of itself, about a second ago at most.
    pub(crate) async fn server(&self) -> Result<Arc<ServerInfo>, LinkError> {
        Ok(self.connected().await?.server)
    }

    async fn connected(&self) -> Result<Connected, LinkError> {
        let recent = |connected: &Connected| connected.server.is_recent();
        if let Some(connected) = self.current().filter(recent) {
            return Ok(connected);
        }
        let _one = self.shared.connecting.lock().await;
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
            .set_response_timeout(Some(self.shared.patience));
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

    /// Gives up the connection if what came back says that it is of no use.
    fn seen<T>(&self, used: &Connected, answered: redis::RedisResult<T>) -> Result<T, LinkError> {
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

/// Whether the server is the right one and only would not do this now.
fn is_refusal_only(error: &redis::RedisError) -> bool {
    matches!(
        error.code(),
        Some("OOM" | "ERR" | "BUSY" | "NOPERM" | "NOREPLICAS")
    )
}
