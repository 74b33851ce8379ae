//! Who has sent a request, for checks of rights and for the audit log.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap};

use super::origin::ForeignHostMarker;
use super::{Client, Right, is_local};
use crate::audit::AUDIT;
use crate::listener::ConnectionPeerIdentity;

/// The sender of an HTTP or gRPC request. Also an axum extractor.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    connection: ConnectionPeerIdentity,
    /// `None` unless the request was authorized against a list of clients.
    client: Option<Client>,
    is_local: bool,
}

impl Caller {
    /// From the extensions of a request that came through a [`Listener`](crate::listener::Listener).
    #[must_use]
    pub fn of(extensions: &Extensions) -> Self {
        let connection: ConnectionPeerIdentity = extensions.get().cloned().unwrap_or_default();
        Self {
            is_local: is_local(connection.address(), &HeaderMap::new())
                && extensions.get::<ForeignHostMarker>().is_none(),
            connection,
            client: extensions.get().cloned(),
        }
    }

    /// `None` for requests that did not come through a listener.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.connection.address()
    }

    /// Whether the request comes over loopback, and its `Host` or `:authority` names this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Whether the list of clients gives the caller the right to administer.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        self.right() == Some(Right::Administer)
    }

    /// `None` where no clients are listed.
    #[must_use]
    pub fn right(&self) -> Option<Right> {
        self.client.as_ref().map(|client| client.right)
    }

    /// Writes the line of one change. `done` is false where the change was refused, failed, or had
    /// an unknown outcome.
    pub fn audit(&self, change: &str, done: bool) {
        let certificate = self.connection.certificate_names().first();
        let who = match &self.client {
            Some(client) => Some(&*client.name),
            None => certificate.map(String::as_str),
        };
        let from = self.address().map(tracing::field::display);

        // The text is truncated, because the caller controls part of it.
        let change = format!("{change:.256}");
        tracing::info!(target: AUDIT, who, from, change, done, "administrative change");
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let mut caller = Self::of(&parts.extensions);
        caller.is_local &= is_local(caller.address(), &parts.headers);
        Ok(caller)
    }
}
