//! API keys: those that clients must present, and the one for engines. Both files are reloaded
//! periodically, so a new key takes effect within seconds.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, HeaderValue};
use router_decision::{Refused, RefusedKind};
use services_edge::access::{bearer_token, digest, read_keys};
use services_edge::engine::EngineKey;
use tokio_util::sync::CancellationToken;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Where Anthropic's clients send their key.
const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// A file with keys cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot read keys", .path.display())]
pub struct KeysError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

#[derive(Default)]
pub struct Keys {
    clients_file: Option<PathBuf>,
    /// Digests, so that comparison time reveals nothing about a key. `None`: clients need no key.
    clients: ArcSwapOption<HashSet<[u8; 32]>>,
    engines: EngineKey,
}

impl Keys {
    /// `clients` has one key per line; a word that begins with `#` opens a comment. `engines`
    /// has one key.
    ///
    /// # Errors
    /// If a file cannot be read, or has no key.
    pub fn read(clients: Option<PathBuf>, engines: Option<PathBuf>) -> Result<Self, KeysError> {
        let keys = Self {
            clients_file: clients,
            engines: EngineKey::from_file("gateway.engine_key", engines.clone()),
            ..Self::default()
        };
        keys.refresh()?;
        if let (EngineKey::File(file), Some(path)) = (&keys.engines, engines) {
            file.read().map_err(|source| unusable(&path, source))?;
        }
        Ok(keys)
    }

    /// Reloads the files until `stop`. The last keys of an unreadable file stay in use.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let mut was_readable = true;
        while stop
            .run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL))
            .await
            .is_some()
        {
            let refreshed = self.refresh();
            if let (Err(error), true) = (&refreshed, was_readable) {
                let error = error as &dyn std::error::Error;
                tracing::error!(error, "the last keys stay in use");
            }
            was_readable = refreshed.is_ok();
        }
    }

    fn refresh(&self) -> Result<(), KeysError> {
        if let Some(path) = &self.clients_file {
            let digests = read_keys(path)
                .map_err(|source| unusable(path, source))?
                .iter()
                .map(|key| digest(key.as_bytes()))
                .collect();
            self.clients.store(Some(Arc::new(digests)));
        }
        Ok(())
    }

    /// Checks the client's key. Removes it from the headers if the gateway checks keys or has its
    /// own key for engines.
    pub(crate) fn check(&self, headers: &mut HeaderMap) -> Result<(), Refused> {
        let clients = self.clients.load();
        if let Some(clients) = &*clients
            && !sent_keys(headers).any(|key| clients.contains(&digest(key)))
        {
            let message =
                "no valid API key: send one as `Authorization: Bearer KEY` or `x-api-key: KEY`";
            return Err(Refused::new(RefusedKind::Unauthorized, message));
        }
        let for_engines = self.engines.header();
        if clients.is_some() || for_engines.is_some() {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        headers.extend(for_engines.map(|key| (AUTHORIZATION, key)));
        Ok(())
    }
}

fn sent_keys(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let plain = headers.get(API_KEY).map(HeaderValue::as_bytes);
    bearer_token(headers).into_iter().chain(plain)
}

fn unusable(path: &Path, source: io::Error) -> KeysError {
    KeysError {
        path: path.to_owned(),
        source,
    }
}
