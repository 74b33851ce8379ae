//! The connection to the one server that holds the prefix's keys.
//!
//! In every topology all keys are on one node, so commands need no routing. A command fails as soon as
//! another server is the master, and the next one connects there. So a sequence of commands that all
//! succeed has run on one connection.

mod reply;
mod server;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, Pipeline, ScriptInvocation};
pub(crate) use reply::{HashFields, ScriptReply, flat_pairs};
pub(crate) use server::{ServerInfo, ServerMemory, check_commands};

use crate::connection::{WatchedDnsResolution, open_connection};
use crate::error::LinkError;
use crate::master::MasterTracker;
use crate::settings::RedisSettings;

/// A lazy connection to the current master. Clones share it.
#[derive(Clone)]
pub(crate) struct MasterLink {
    shared: Arc<SharedMasterLink>,
}

struct SharedMasterLink {
    settings: Arc<RedisSettings>,
    master: MasterTracker,
    current: Mutex<Option<OpenMasterConnection>>,
    /// Held by the one task that connects.
    connecting: tokio::sync::Mutex<()>,
    /// How long a command may wait on the server.
    blocking: Duration,
    /// Counts connections, to number them.
    connects: AtomicU64,
}

#[derive(Clone)]
struct OpenMasterConnection {
    number: u64,
    address: Arc<str>,
    name: WatchedDnsResolution,
    connection: MultiplexedConnection,
    server: Arc<ServerInfo>,
}

impl std::fmt::Debug for MasterLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The settings hold credentials.
        f.debug_struct("MasterLink").finish_non_exhaustive()
    }
}

impl MasterLink {
    /// A link whose commands may wait on the server for as long as `blocking`.
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        master: MasterTracker,
        blocking: Duration,
    ) -> Self {
        Self {
            shared: Arc::new(SharedMasterLink {
                settings,
                current: Mutex::new(None),
                connecting: tokio::sync::Mutex::new(()),
                master,
                blocking,
                connects: AtomicU64::new(0),
            }),
        }
    }

    /// Runs a script, with the server's identity appended as its last argument.
    pub(crate) async fn script(
        &self,
        invocation: &mut ScriptInvocation<'_>,
    ) -> Result<ScriptReply, LinkError> {
        let connected = self.connected().await?;
        invocation.arg(connected.server.identity.as_str());
        let mut connection = connected.connection.clone();
        self.reply(&connected, invocation.invoke_async(&mut connection))
            .await
    }

    pub(crate) async fn command<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, LinkError> {
        let connected = self.connected().await?;
        let mut connection = connected.connection.clone();
        self.reply(&connected, command.query_async(&mut connection))
            .await
    }

    pub(crate) async fn commands<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<T, LinkError> {
        let connected = self.connected().await?;
        let mut connection = connected.connection.clone();
        self.reply(&connected, commands.query_async(&mut connection))
            .await
    }

    /// Drops the connection; the next command connects again.
    pub(crate) fn disconnect(&self) {
        *self.shared.current.lock() = None;
    }

    /// The server's `INFO`, at most about a second old.
    pub(crate) async fn server(&self) -> Result<Arc<ServerInfo>, LinkError> {
        Ok(self.connected().await?.server)
    }

    async fn connected(&self) -> Result<OpenMasterConnection, LinkError> {
        if let Some(connected) = self.current()
            && connected.server.is_recent()
        {
            return Ok(connected);
        }

        let _connecting = self.shared.connecting.lock().await;
        let connected = match self.current() {
            // Another task has done the work during the wait for the lock.
            Some(connected) if connected.server.is_recent() => return Ok(connected),
            Some(connected) if connected.name.has_moved() => {
                let followed = Box::pin(self.follow_name(connected)).await;
                followed.inspect_err(|_| self.disconnect())?
            }
            Some(connected) => self.with_fresh_info(connected).await?,
            None => Box::pin(self.connect()).await?,
        };

        *self.shared.current.lock() = Some(connected.clone());
        Ok(connected)
    }

    /// Keeps the connection only if the name's new address leads to the same server, as with a
    /// service that has several proxies.
    async fn follow_name(
        &self,
        mut connected: OpenMasterConnection,
    ) -> Result<OpenMasterConnection, LinkError> {
        let at_new_address = self.connect().await?;
        if !at_new_address.server.is_same(&connected.server) {
            let address = &connected.address;
            return Err(LinkError::Redis(format!(
                "{address} leads to another server"
            )));
        }

        connected.name = at_new_address.name;
        self.with_fresh_info(connected).await
    }

    /// Reads the server's `INFO` again, and drops the connection if that fails.
    async fn with_fresh_info(
        &self,
        mut connected: OpenMasterConnection,
    ) -> Result<OpenMasterConnection, LinkError> {
        let reading = ServerInfo::read(&mut connected.connection);
        let server = self
            .while_master(&connected.address, reading)
            .await
            .flatten()
            .inspect_err(|_| self.disconnect())?;

        connected.server = Arc::new(server);
        Ok(connected)
    }

    async fn connect(&self) -> Result<OpenMasterConnection, LinkError> {
        let address = self.shared.master.address().await?;
        let settings = &self.shared.settings;
        let blocking = self.shared.blocking;

        let opening = async {
            let (mut connection, name) = open_connection(
                settings,
                &address,
                &settings.login,
                settings.database,
                blocking,
            )
            .await
            .map_err(|error| LinkError::Redis(format!("{address}: {error}")))?;
            let server = ServerInfo::read(&mut connection).await?;
            Ok((connection, name, server))
        };
        let (connection, name, server) = self.while_master(&address, opening).await.flatten()?;

        Ok(OpenMasterConnection {
            number: self.shared.connects.fetch_add(1, Ordering::Relaxed) + 1,
            address: address.into(),
            name,
            connection,
            server: Arc::new(server),
        })
    }

    fn current(&self) -> Option<OpenMasterConnection> {
        self.shared.current.lock().clone()
    }

    /// Abandons `work` when the server at `address` is not the master any more.
    async fn while_master<T>(
        &self,
        address: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, LinkError> {
        tokio::select! {
            biased;
            moved = self.shared.master.moved_from(address) => Err(moved),
            done = work => Ok(done),
        }
    }

    /// Waits for a reply. Drops the connection after any error but a plain refusal.
    async fn reply<T>(
        &self,
        used: &OpenMasterConnection,
        request: impl Future<Output = redis::RedisResult<T>>,
    ) -> Result<T, LinkError> {
        let error = match self.while_master(&used.address, request).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) if is_refusal_only(&error) => return Err(error.into()),
            Ok(Err(error)) => error.into(),
            Err(moved) => moved,
        };

        // Another task may have opened a newer connection, which stays.
        let mut current = self.shared.current.lock();
        current.take_if(|current| current.number == used.number);
        Err(error)
    }
}

/// A duration in whole milliseconds, as commands and scripts take it.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether the right server refused only this command, so that the connection stays usable.
fn is_refusal_only(error: &redis::RedisError) -> bool {
    matches!(
        error.code(),
        Some("OOM" | "ERR" | "BUSY" | "NOPERM" | "NOREPLICAS" | "MISCONF")
    )
}
