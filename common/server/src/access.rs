//! Authentication and authorization. A client is identified by a bearer token, a certificate or a
//! Kubernetes service account. A file lists the clients and their rights:
//!
//! ```text
//! # right     known by         name                 token
//! administer  token            ops                  3b1fd0c8…
//! write       certificate      picker.kvatlas.svc
//! ask         service-account  monitoring/grafana
//! ```

mod boundary;
mod clients;
mod layer;
mod operators;
mod reviews;
mod token;

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::http::{Method, Request};
use futures::future::BoxFuture;
use parking_lot::RwLock;

pub(crate) use self::boundary::is_local;
pub use self::boundary::{Boundary, is_from_other_site, is_loopback};
pub(crate) use self::clients::Client;
use self::clients::Clients;
pub use self::clients::check_clients;
pub use self::layer::{AccessLayer, GuardedService};
pub use self::operators::{OperatorCalls, check_operator};
pub use self::reviews::AccountOfToken;
use self::reviews::{Reviewed, Reviews};
pub use self::token::{TokenFile, bearer_header, bearer_token, digest, read_keys};
use crate::diagnosis::{Diagnoses, Diagnosis, Level, with_causes};
use crate::listener::ClientInfo;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// What a client may do. A greater right includes the smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    Ask,
    Write,
    Administer,
}

impl Right {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ask => "ask",
            Self::Write => "write",
            Self::Administer => "administer",
        }
    }
}

impl FromStr for Right {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [Self::Ask, Self::Write, Self::Administer]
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
         NAME` or `PERMISSION service-account NAMESPACE/NAME`, where PERMISSION is ask, write or \
         administer"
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
        "{name} has the `{}` permission, but this call needs `{}`: see access.clients",
        .has.as_str(), .needed.as_str()
    )]
    Right {
        name: Arc<str>,
        has: Right,
        needed: Right,
    },
    #[error(
        "this process is private (--private): ask from its own machine, at localhost or 127.0.0.1"
    )]
    NotLocal,
    #[error("a web page of another site may change nothing here: the request has its `Origin`")]
    OtherSite,
    #[error(
        "the pool is not changed from {from}: ask at localhost on its own machine, or list the \
         network in epp.operator_networks. A drain for all pickers needs the network of KVAtlas's \
         processes in that setting at every scorer and store node"
    )]
    NotOperator { from: String },
}

/// The clients that may use this process's ports. The default allows every request. Clones share
/// one list.
#[derive(Clone, Default)]
pub struct AllowedClients {
    list: Option<Arc<AccessState>>,
    boundary: Option<Boundary>,
    operator_calls: Option<OperatorCalls>,
}

struct AccessState {
    file: PathBuf,
    clients: RwLock<Arc<Clients>>,
    needed: NeededRight,
    reviews: Reviews,
}

impl AllowedClients {
    /// Allows only the clients listed in `file`. The file is reloaded periodically.
    pub fn load(
        file: &Path,
        needed: NeededRight,
        account_of_token: AccountOfToken,
    ) -> BoxFuture<'_, Result<Self, ClientFileError>> {
        Box::pin(async move {
            let clients = Clients::read(file).await?;
            let state = Arc::new(AccessState {
                file: file.to_owned(),
                clients: RwLock::new(Arc::new(clients)),
                needed,
                reviews: Reviews::new(account_of_token),
            });
            tokio::spawn(reload_clients(Arc::downgrade(&state)));

            Ok(Self {
                list: Some(state),
                ..Self::default()
            })
        })
    }

    /// The same clients, with a boundary that is checked before their rights.
    #[must_use]
    pub fn within(mut self, boundary: Boundary) -> Self {
        self.boundary = Some(boundary);
        self
    }

    /// The same clients. Without a list of clients, only operators may make `calls`.
    #[must_use]
    pub fn with_operator_calls(mut self, calls: OperatorCalls) -> Self {
        self.operator_calls = Some(calls);
        self
    }

    /// Finds the service account of the request's token, if [`authorize`](Self::authorize) may need
    /// it to identify the client.
    fn review<B>(&self, request: &Request<B>) -> Option<BoxFuture<'static, Reviewed>> {
        let state = self.list.as_ref()?;
        let token = bearer_token(request.headers())?;

        let is_public = (state.needed)(request.method(), request.uri().path()).is_none();
        if is_public {
            return None;
        }
        let clients = state.clients();
        if !clients.have_accounts() || clients.with_token(token).is_some() {
            return None;
        }

        let token = str::from_utf8(token).ok()?.to_owned();
        let state = Arc::clone(state);
        Some(Box::pin(async move { state.reviews.account(token).await }))
    }

    /// Adds the [`Client`] to the request's extensions. `account` is the result of
    /// [`review`](Self::review).
    fn authorize<B>(&self, request: &mut Request<B>, account: Option<&str>) -> Result<(), Denied> {
        let Some(state) = &self.list else {
            let calls = self.operator_calls.as_ref();
            return calls.map_or(Ok(()), |calls| calls.check(request));
        };
        let Some(needed) = (state.needed)(request.method(), request.uri().path()) else {
            return Ok(());
        };

        let clients = state.clients();
        let token = bearer_token(request.headers());
        let by_token = token.and_then(|token| clients.with_token(token));
        let by_account = || clients.with_account(account?);
        let by_certificate = || {
            let connection = request.extensions().get::<ClientInfo>()?;
            clients.with_certificate(connection.certificate_names())
        };
        let client = by_token
            .or_else(by_account)
            .or_else(by_certificate)
            .ok_or(Denied::Unknown)?;

        if client.right < needed {
            return Err(Denied::Right {
                name: Arc::clone(&client.name),
                has: client.right,
                needed,
            });
        }

        request.extensions_mut().insert(client.clone());
        Ok(())
    }
}

impl AccessState {
    fn clients(&self) -> Arc<Clients> {
        Arc::clone(&self.clients.read())
    }
}

/// Reloads the file until the list is dropped. The last valid list stays in use while the file is
/// unreadable.
async fn reload_clients(state: Weak<AccessState>) {
    let broken = Diagnoses::default();
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let Some(state) = state.upgrade() else {
            return;
        };

        match Clients::read(&state.file).await {
            Ok(clients) => {
                *state.clients.write() = Arc::new(clients);
                broken.clear();
            }
            Err(error) => broken.set(vec![unreadable(&state.file, &error)]),
        }
    }
}

fn unreadable(file: &Path, error: &ClientFileError) -> Diagnosis {
    // The line number is part of the subject, so the next wrong line is logged as a new finding.
    let line = match error {
        ClientFileError::Line { line, .. } => format!(", line {line}"),
        ClientFileError::Read { .. } => String::new(),
    };

    Diagnosis {
        level: Level::Error,
        subject: format!("access.clients {}{line}", file.display()),
        seen: with_causes(error),
        expected: "a list of clients that can be read".to_owned(),
        advice: "fix the file; it is reloaded automatically. Until then the previous clients keep \
                 their permissions"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::diagnosis;

    #[tokio::test(start_paused = true)]
    async fn a_broken_file_is_a_finding_until_it_is_repaired_and_the_old_clients_count() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("clients");
        std::fs::write(&file, "ask token reader r3ader\n").unwrap();
        let account_of_token: AccountOfToken = Arc::new(|_| async { Ok(None) }.boxed());
        let clients = AllowedClients::load(&file, |_, _| Some(Right::Ask), account_of_token);
        let clients = clients.await.unwrap();
        let found = || {
            let mut found = diagnosis::current().into_iter();
            let found = found.find(|found| found.subject.contains(file.to_str().unwrap()));
            found.map(|found| found.subject)
        };
        let knows = |token: &str| {
            let request = Request::builder().header("authorization", format!("Bearer {token}"));
            let mut request = request.body(()).unwrap();
            clients.authorize(&mut request, None).is_ok()
        };
        for (text, line) in [("ask token\n", 1), ("\nask token\n", 2)] {
            std::fs::write(&file, text).unwrap();
            tokio::time::sleep(RELOAD_INTERVAL * 2).await;
            let subject = found().unwrap();
            assert!(subject.ends_with(&format!("line {line}")), "{subject}");
            assert!(knows("r3ader"));
        }
        std::fs::write(&file, "ask token other 0ther\n").unwrap();
        tokio::time::sleep(RELOAD_INTERVAL * 2).await;
        assert_eq!(found(), None);
        assert!(knows("0ther") && !knows("r3ader"));
    }
}
