//! Authentication and authorization. Without a list of clients, an [`Allowlist`] admits callers by
//! their addresses. With one, a client is identified by a bearer token, a certificate or a
//! Kubernetes service account. A file lists the clients and their rights:
//!
//! ```text
//! # right     known by         name                 token
//! administer  token            ops                  3b1fd0c8…
//! write       certificate      picker.kvatlas.svc
//! ask         service-account  monitoring/grafana
//! ```
//!
//! The drop-in files `FILE.d/*.clients` add to that list.

mod allowlist;
mod caller;
mod clients;
mod hosts;
mod jwt;
mod layer;
mod operators;
mod origin;
mod refusals;
mod reviews;
mod revocable;
mod token;

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Weak};

use axum::http::{Method, Request, StatusCode, Uri};
use futures::future::BoxFuture;
use parking_lot::RwLock;

pub use self::allowlist::{Allowlist, Scope, Stranger};
pub use self::caller::Caller;
pub(crate) use self::clients::Client;
use self::clients::Clients;
pub use self::clients::check_clients;
pub use self::hosts::{HostEntry, HostEntryError, Hosts};
use self::jwt::JwtClaims;
pub use self::jwt::service_account_of;
pub use self::layer::AccessControlService;
pub use self::operators::{OperatorOnlyCalls, check_operator};
pub(crate) use self::origin::is_local;
pub use self::origin::{
    ApiOrigins, OriginCheck, StoreMemberMarker, is_from_other_site, is_loopback,
};
use self::refusals::Refusal;
pub use self::refusals::register;
pub use self::reviews::{AccountOfToken, TokenReviewCache};
pub use self::revocable::RefusableBody;
pub use self::token::{TokenFile, bearer_header, bearer_token, digest, read_keys};
use crate::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use crate::http::FailureReason;
use crate::listener::ConnectionPeerIdentity;
use crate::reload::{RELOAD_INTERVAL, ReloadTimer};

/// What a client may do. A greater right includes the smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Only the sample of block keys, which other clusters read.
    Sample,
    Ask,
    Write,
    Administer,
}

impl Right {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sample => "sample",
            Self::Ask => "ask",
            Self::Write => "write",
            Self::Administer => "administer",
        }
    }
}

impl FromStr for Right {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [Self::Sample, Self::Ask, Self::Write, Self::Administer]
            .into_iter()
            .find(|right| right.as_str() == text)
            .ok_or(())
    }
}

/// The right that a request needs, by method and path. `None` means that the route is public.
pub type NeededRight = fn(&Method, &str) -> Option<Right>;

#[derive(Debug, thiserror::Error)]
pub enum ClientFileError {
    #[error("{path:?} cannot be read")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The message omits the line's text, which may contain a token.
    #[error(
        "{path:?}, line {line}: expected `PERMISSION token NAME TOKEN`, `PERMISSION certificate \
         NAME` or `PERMISSION service-account NAMESPACE/NAME`, where PERMISSION is sample, ask, \
         write or administer"
    )]
    Line { path: PathBuf, line: usize },
}

/// Why a request is refused.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Denied {
    #[error(
        "unknown client: send `Authorization: Bearer TOKEN` with a token of access.clients, or \
         connect with a certificate that it names"
    )]
    Unknown,
    #[error("Kubernetes cannot review the token at the moment: try again")]
    Unreviewed,
    #[error(
        "the token has expired: read its file again before each call, because Kubernetes replaces it"
    )]
    Expired,
    #[error(
        "{name} has the `{}` permission, but this call needs `{}`: see access.clients",
        .has.as_str(), .needed.as_str()
    )]
    Right {
        name: Arc<str>,
        has: Right,
        needed: Right,
    },
    #[error(
        "this process is private (--private): ask from its own machine, at localhost or \
         127.0.0.1, or start it with `--allow api=ADDRESS` in the place of --private"
    )]
    NotLocal,
    #[error(transparent)]
    Stranger(Stranger),
    /// sgl-router routes by load while its indexer is unavailable. Any other status fails its request.
    #[error(transparent)]
    StrangerSglRouter(Stranger),
    #[error("a web page of another site may change nothing here: the request has its `Origin`")]
    OtherSite,
    #[error(
        "the pool is not changed from {from}: ask at localhost on its own machine, or list the \
         network in epp.operator_networks. A drain for all pickers needs the network of KVAtlas's \
         processes in that setting at every scorer and store node"
    )]
    NotOperator { from: String },
}

impl Denied {
    fn status(&self) -> StatusCode {
        match self {
            Self::Unknown | Self::Expired => StatusCode::UNAUTHORIZED,
            Self::Unreviewed | Self::StrangerSglRouter(_) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::FORBIDDEN,
        }
    }
}

/// The clients that may use this process's ports. The default allows every request. Clones share
/// one list.
#[derive(Clone, Default)]
pub struct AllowedClients {
    list: Option<Arc<ClientAuthenticator>>,
    origin_check: Option<Arc<OriginCheck>>,
    operator_calls: Option<OperatorOnlyCalls>,
}

struct ClientAuthenticator {
    file: PathBuf,
    clients: RwLock<Arc<Clients>>,
    needed: NeededRight,
    reviews: Arc<TokenReviewCache>,
}

impl AllowedClients {
    /// Allows only the clients listed in `file`. The file is reloaded periodically.
    pub fn load(
        file: &Path,
        needed: NeededRight,
        reviews: Arc<TokenReviewCache>,
    ) -> BoxFuture<'_, Result<Self, ClientFileError>> {
        Box::pin(async move {
            let clients = Clients::read(file).await?;
            let state = Arc::new(ClientAuthenticator {
                file: file.to_owned(),
                clients: RwLock::new(Arc::new(clients)),
                needed,
                reviews,
            });
            tokio::spawn(reload_clients(Arc::downgrade(&state)));

            Ok(Self {
                list: Some(state),
                ..Self::default()
            })
        })
    }

    /// The same clients, with a check of a request's origin before that of their rights.
    #[must_use]
    pub fn within(mut self, origin_check: OriginCheck) -> Self {
        self.origin_check = Some(Arc::new(origin_check));
        self
    }

    /// The addresses from which more than probes and metrics can be used.
    pub(crate) fn allowlist(&self) -> Allowlist {
        match self.origin_check.as_deref() {
            Some(OriginCheck::Address(allowlist)) => allowlist.clone(),
            Some(OriginCheck::Api(origins)) => origins.callers.clone(),
            None => Allowlist::EVERYBODY,
        }
    }

    /// The same clients. Without a list of clients, only operators may make `calls`.
    #[must_use]
    pub fn with_operator_calls(mut self, calls: OperatorOnlyCalls) -> Self {
        self.operator_calls = Some(calls);
        self
    }

    /// Makes the checks that need no list of clients. `None` if the request needs no further check.
    fn claim<B>(&self, request: &Request<B>) -> Result<Option<Arc<RequestCredentials>>, Denied> {
        if let Some(origin_check) = &self.origin_check {
            origin_check.check(request)?;
        }

        let Some(state) = &self.list else {
            if let Some(calls) = &self.operator_calls {
                calls.check(request)?;
            }
            return Ok(None);
        };
        let Some(needed) = (state.needed)(request.method(), request.uri().path()) else {
            return Ok(None);
        };

        Ok(Some(Arc::new(RequestCredentials {
            state: Arc::clone(state),
            token: bearer_token(request.headers()).map(Box::from),
            connection: request.extensions().get().cloned(),
            uri: request.uri().clone(),
            needed,
        })))
    }
}

/// A request's credentials, and the right that it needs for as long as it is open.
struct RequestCredentials {
    state: Arc<ClientAuthenticator>,
    token: Option<Box<[u8]>>,
    connection: Option<ConnectionPeerIdentity>,
    uri: Uri,
    needed: Right,
}

impl RequestCredentials {
    /// Checks the credentials against the current list.
    async fn check(&self) -> Result<Client, Denied> {
        let client = self.identify().await?;
        if client.right < self.needed {
            return Err(Denied::Right {
                name: client.name,
                has: client.right,
                needed: self.needed,
            });
        }
        Ok(client)
    }

    /// By token, else by service account, else by certificate.
    async fn identify(&self) -> Result<Client, Denied> {
        let clients = self.state.clients();
        let token = self.token.as_deref();
        if let Some(client) = token.and_then(|token| clients.with_token(token)) {
            return Ok(client.clone());
        }

        let names = self
            .connection
            .as_ref()
            .map(ConnectionPeerIdentity::certificate_names);
        let by_certificate = clients.with_certificate(names.unwrap_or_default());

        let mut by_account = Err(Denied::Unknown);
        if clients.have_accounts()
            && let Some(Ok(token)) = token.map(str::from_utf8)
        {
            // A client whose certificate suffices does not wait for Kubernetes.
            let may_wait = by_certificate.is_none_or(|client| client.right < self.needed);
            by_account = Box::pin(self.state.reviews.client(token, &clients, may_wait)).await;
        }
        by_account.or_else(|denied| by_certificate.cloned().ok_or(denied))
    }

    /// Completes within seconds after a new call of the client would be refused.
    async fn revoked(self: Arc<Self>) -> Denied {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;

            // A body is not polled while its client does not read. In a task of its own, the check
            // cannot keep the permit of a waiting call meanwhile.
            let claim = Arc::clone(&self);
            let checked = tokio::spawn(async move { claim.check().await }).await;
            if let Ok(Err(denied)) = checked {
                self.record_refusal(&denied);
                return denied;
            }
        }
    }

    fn record_refusal(&self, denied: &Denied) -> FailureReason {
        let credentials = match denied {
            Denied::Unknown => Some(self.describe("unknown")),
            Denied::Expired => Some(self.describe("expired")),
            _ => None,
        };
        let refusal = Refusal {
            denied,
            connection: self.connection.as_ref(),
            credentials,
            path: self.uri.path(),
        };
        refusal.record()
    }

    /// Names the client as far as the credentials do. `fault` is an adjective that begins with a vowel.
    fn describe(&self, fault: &str) -> String {
        let Some(token) = self.token.as_deref() else {
            let connection = self.connection.as_ref();
            return match connection.and_then(|peer| peer.certificate_names().first()) {
                Some(name) => format!("no token, and an {fault} certificate for {name}"),
                None => "no token and no certificate".to_owned(),
            };
        };

        if let Some(name) = self.state.clients().former_owner(token) {
            return format!("the revoked token of {name}");
        }
        let claims = str::from_utf8(token).ok().and_then(JwtClaims::of);
        match claims.and_then(|claims| claims.account()) {
            Some(account) => format!("an {fault} token that claims the service account {account}"),
            None => format!("an {fault} token"),
        }
    }
}

impl ClientAuthenticator {
    fn clients(&self) -> Arc<Clients> {
        Arc::clone(&self.clients.read())
    }
}

/// Reloads the file until the list is dropped.
async fn reload_clients(state: Weak<ClientAuthenticator>) {
    let broken = FindingReporter::default();
    let mut timer = ReloadTimer::new(RELOAD_INTERVAL);
    loop {
        timer.due().await;
        let Some(state) = state.upgrade() else {
            return;
        };

        match state.clients().read_again(&state.file).await {
            Ok(clients) => {
                let errors = clients.errors.iter();
                let findings = errors.map(|error| unreadable(error, "it admits nobody"));
                let findings = findings.collect();
                *state.clients.write() = Arc::new(clients);
                broken.set(findings);
            }
            Err(error) => broken.set(vec![unreadable(&error, "the previous clients stay valid")]),
        }
    }
}

/// `meanwhile` says what holds until the file or the line is repaired.
fn unreadable(error: &ClientFileError, meanwhile: &str) -> Finding {
    // The line number is part of the subject, so the next wrong line is logged as a new finding.
    let (place, what) = match error {
        ClientFileError::Line { path, line } => {
            (format!("{}, line {line}", path.display()), "line")
        }
        ClientFileError::Read { path, .. } => (path.display().to_string(), "file"),
    };

    Finding {
        level: Level::Error,
        kind: FindingKind::InvalidAccessFile,
        subject: format!("access.clients {place}"),
        seen: with_causes(error),
        expected: "a list of clients that can be read".to_owned(),
        fix: format!("fix the {what}; it is reloaded automatically. Until then {meanwhile}"),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::finding;

    #[tokio::test(start_paused = true)]
    async fn wrong_line_of_clients_is_reported_and_keeps_no_revoked_token_valid() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("clients");
        std::fs::write(&file, "ask token reader r3ader\n").unwrap();
        let account_of_token: AccountOfToken = Arc::new(|_| async { Ok(None) }.boxed());
        let clients = AllowedClients::load(
            &file,
            |_, _| Some(Right::Ask),
            TokenReviewCache::new(account_of_token),
        );
        let clients = clients.await.unwrap();

        let found = || {
            let mut found = finding::current().into_iter();
            let found = found.find(|found| found.subject.contains(file.to_str().unwrap()));
            found.map(|found| found.subject)
        };
        let knows = |token: &str| {
            let request = Request::builder().header("authorization", format!("Bearer {token}"));
            let claim = clients.claim(&request.body(()).unwrap()).unwrap().unwrap();
            claim.check().now_or_never().unwrap().is_ok()
        };

        for (text, line) in [
            ("ask token\nask token kept k3pt\n", 1),
            ("ask token kept k3pt\nask token\n", 2),
        ] {
            std::fs::write(&file, text).unwrap();
            tokio::time::sleep(RELOAD_INTERVAL * 2).await;
            let subject = found().unwrap();
            assert!(subject.ends_with(&format!("line {line}")), "{subject}");
            assert!(knows("k3pt") && !knows("r3ader"));
        }

        std::fs::write(&file, "ask token other 0ther\n").unwrap();
        tokio::time::sleep(RELOAD_INTERVAL * 2).await;
        assert_eq!(found(), None);
        assert!(knows("0ther") && !knows("k3pt"));
    }
}
