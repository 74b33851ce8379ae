//! API keys: those that clients must present, and the one for engines. Both files are reloaded
//! periodically, so a new key takes effect within seconds.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use arc_swap::ArcSwapOption;
use common_engine::EngineApiKey;
use common_server::access::{bearer_token, digest};
use common_server::config::{entries, read_text};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use common_server::metrics::Counter;
use common_server::reload::{RELOAD_INTERVAL, ReloadTimer};
use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, HeaderValue};
use router_openai::{CLAIM_HEADERS, Refused, RefusedKind};
use tokio_util::sync::CancellationToken;

use crate::admit::key_line::{self, KeyAttributes};

/// The longest file of keys. It is enough for a million keys.
const FILE_BYTES_MAX: u64 = 64 << 20;

const ONLY_COMMENTS: &str = "the file has no key: it is all comments";

/// Where Anthropic's clients send their key.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The headers that name a priority for engines.
const ENGINE_CLAIMS: [&str; 2] = ["x-override-priority", "x-vllm-priority"];

/// A file with keys cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot read keys", .path.display())]
pub struct KeyFileError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

#[derive(Debug, Default)]
pub struct Keys {
    clients_file: Option<PathBuf>,
    /// `None`: clients need no key.
    clients: ArcSwapOption<KeyTable>,
    pub(crate) engines: EngineApiKey,
    findings: FindingReporter,
}

#[derive(Debug, Default)]
struct KeyTable {
    /// By digest, so that comparison time reveals nothing about a key. `None` for a plain key.
    owners: HashMap<[u8; 32], Option<Arc<KeyOwner>>>,
    by_name: BTreeMap<String, Arc<KeyStats>>,
    /// Keys that stand twice with different attributes, which makes them invalid.
    contradicted: Vec<[u8; 32]>,
    /// The first line that was left out.
    wrong: Option<String>,
    /// The first line that is probably meant otherwise.
    first_warning: Option<String>,
}

/// The counts of the keys that have one name.
#[derive(Debug, Default)]
pub struct KeyStats {
    pub requests: Counter,
    /// Requests with a status from 400 on, or whose response has failed midway.
    pub errors: Counter,
    /// Tokens are counted only for responses with `usage`.
    pub prompt_tokens: Counter,
    pub cached_tokens: Counter,
    pub completion_tokens: Counter,
}

#[derive(Debug)]
pub(crate) struct KeyOwner {
    pub(crate) attributes: KeyAttributes,
    /// Shared by the keys of one name. `None` without a name.
    pub(crate) stats: Option<Arc<KeyStats>>,
}

/// The key that an open request was admitted with.
pub(crate) struct AdmittedKeyHandle {
    keys: Arc<Keys>,
    digest: [u8; 32],
}

impl AdmittedKeyHandle {
    pub(crate) fn is_revoked(&self) -> bool {
        let clients = self.keys.clients.load();
        let table = clients.as_deref();
        table.is_some_and(|table| !table.owners.contains_key(&self.digest))
    }

    /// Runs `work`, which takes no further step once the key is revoked. Work that only waits is
    /// given up within seconds.
    pub(crate) async fn while_valid<F: Future>(
        key: Option<&Self>,
        mut work: Pin<&mut F>,
    ) -> Result<F::Output, Refused> {
        let Some(key) = key else {
            return Ok(work.await);
        };

        let mut checked_work = poll_fn(|context| {
            if key.is_revoked() {
                let message = "the API key was revoked while the request was open";
                return Poll::Ready(Err(Refused::new(RefusedKind::Unauthorized, message)));
            }
            work.as_mut().poll(context).map(Ok)
        });
        loop {
            if let Ok(result) = tokio::time::timeout(RELOAD_INTERVAL, &mut checked_work).await {
                return result;
            }
        }
    }
}

/// What [`Keys::check`] has found out about a client.
#[derive(Default)]
pub(crate) struct CheckedKey {
    /// `None` if clients need no key.
    pub(crate) key: Option<AdmittedKeyHandle>,
    /// `None` for a plain key too.
    pub(crate) owner: Option<Arc<KeyOwner>>,
}

impl KeyTable {
    /// Names keep their counts from `before`.
    fn of(text: &str, before: &Self) -> Self {
        let mut table = Self::default();
        for (number, line) in entries(text) {
            if let Err(why) = table.add_line(number, &line.replace('\t', " "), before)
                && table.wrong.is_none()
            {
                table.wrong = Some(format!("line {number}: {why}"));
            }
        }

        for key in &table.contradicted {
            table.owners.remove(key);
        }
        table
    }

    fn add_line(&mut self, number: usize, line: &str, before: &Self) -> Result<(), String> {
        let (key, attributes) = key_line::parse(line)?;
        if self.first_warning.is_none() {
            let warning = key_line::warning(key, attributes.as_ref());
            self.first_warning = warning.map(|warning| format!("line {number}: {warning}"));
        }

        let key = digest(key.as_bytes());
        if let Some(known) = self.owners.get(&key)
            && known.as_ref().map(|owner| &owner.attributes) != attributes.as_ref()
        {
            self.contradicted.push(key);
            return Err("it appears twice, with different attributes".to_owned());
        }

        let owner = attributes.map(|attributes| {
            let stats = attributes.name().map(str::to_owned).map(|name| {
                let kept = before.by_name.get(&name).cloned().unwrap_or_default();
                Arc::clone(self.by_name.entry(name).or_insert(kept))
            });
            Arc::new(KeyOwner { attributes, stats })
        });
        self.owners.insert(key, owner);
        Ok(())
    }

    fn finding(&self, path: &Path) -> Option<Finding> {
        if let Some(wrong) = self.wrong.clone() {
            return Some(finding(path, Level::Error, wrong, "that key is not valid"));
        }

        if self.owners.is_empty() {
            let seen = ONLY_COMMENTS.to_owned();
            return Some(finding(path, Level::Error, seen, "nobody is admitted"));
        }

        let first_warning = self.first_warning.clone()?;
        Some(finding(
            path,
            Level::Warning,
            first_warning,
            "the line counts as it is written",
        ))
    }
}

impl Keys {
    /// `clients` has one key per line, each with or without attributes. `engines` has one key.
    ///
    /// # Errors
    /// If a file cannot be read, or has no line with a key. A wrong line is a finding.
    pub fn read(clients: Option<PathBuf>, engines: Option<PathBuf>) -> Result<Self, KeyFileError> {
        let keys = Self {
            clients_file: clients,
            engines: EngineApiKey::from_file("gateway.engine_key", engines.clone()),
            ..Self::default()
        };

        if let Some(path) = &keys.clients_file {
            keys.refresh(path, Ok(keys.load_at_start(path)?));
        }
        if let (EngineApiKey::File(file), Some(path)) = (&keys.engines, engines) {
            file.read().map_err(|source| unusable(&path, source))?;
        }
        Ok(keys)
    }

    /// For a check before a start. Returns a note on a line that is probably meant otherwise.
    ///
    /// # Errors
    /// As [`Self::read`], and for a wrong line.
    pub fn check_files(
        clients: Option<PathBuf>,
        engines: Option<PathBuf>,
    ) -> Result<Option<String>, KeyFileError> {
        let keys = Self::read(None, engines)?;
        let Some(path) = clients else { return Ok(None) };

        let table = keys.load_at_start(&path)?;
        match table.wrong {
            Some(wrong) => Err(unusable(&path, io::Error::other(wrong))),
            None => Ok(table.first_warning),
        }
    }

    /// Reloads the files until `stop`. The last keys of an unreadable or empty file stay in use.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let mut timer = ReloadTimer::new(RELOAD_INTERVAL);
        let mut loaded_text = None;
        while stop.run_until_cancelled(timer.due()).await.is_some() {
            // On a blocking thread, so that a file that hangs holds up no request.
            let keys = Arc::clone(&self);
            let reloading = tokio::task::spawn_blocking(move || keys.reload(loaded_text));
            let reloaded = stop.run_until_cancelled(reloading).await;
            loaded_text = reloaded.and_then(Result::ok).flatten();
        }
    }

    /// Takes and returns the text of the keys in use, if it is known.
    fn reload(&self, loaded_text: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let path = self.clients_file.as_ref()?;

        // To compare a large file is far cheaper than to hash each of its keys.
        let text = std::fs::read(path).ok();
        if text.is_some() && text == loaded_text {
            return text;
        }

        let table = self.load(path);
        let is_loaded = table.is_ok() && std::fs::read(path).ok() == text;
        self.refresh(path, table);
        text.filter(|_| is_loaded)
    }

    /// A gateway that would admit nobody does not start, so that a rollout stops at it.
    fn load_at_start(&self, path: &Path) -> Result<KeyTable, KeyFileError> {
        let table = self.load(path).map_err(|source| unusable(path, source))?;
        if table.owners.is_empty() && table.wrong.is_none() {
            return Err(unusable(path, io::Error::other(ONLY_COMMENTS)));
        }
        Ok(table)
    }

    fn load(&self, path: &Path) -> io::Result<KeyTable> {
        // A file is empty for a moment while it is overwritten, but comments are deliberate.
        let text = read_text(path, FILE_BYTES_MAX)?;
        if text.trim().is_empty() {
            return Err(io::Error::other("the file has no key: it is empty"));
        }

        let before = self.clients.load_full().unwrap_or_default();
        Ok(KeyTable::of(&text, &before))
    }

    /// A wrong line costs only its own key, so that it cannot keep a revoked key valid.
    fn refresh(&self, path: &Path, loaded: io::Result<KeyTable>) {
        let finding = match loaded {
            Err(error) => Some(finding(
                path,
                Level::Error,
                error.to_string(),
                "its last keys stay valid",
            )),
            Ok(table) => {
                let finding = table.finding(path);
                self.clients.store(Some(Arc::new(table)));
                finding
            }
        };
        self.findings.set(Vec::from_iter(finding));
    }

    /// The counts of the names that have had a request, in the order of the names.
    #[must_use]
    pub fn stats(&self) -> Vec<(String, Arc<KeyStats>)> {
        let table = self.clients.load_full().unwrap_or_default();
        table
            .by_name
            .iter()
            .filter(|(_, stats)| stats.requests.get() > 0)
            .map(|(name, stats)| (name.clone(), Arc::clone(stats)))
            .collect()
    }

    pub(crate) fn are_required(&self) -> bool {
        self.clients_file.is_some()
    }

    /// Checks the client's key. Removes the key from the headers if the gateway checks keys or has
    /// its own key for engines.
    pub(crate) fn check(self: &Arc<Self>, headers: &mut HeaderMap) -> Result<CheckedKey, Refused> {
        let clients = self.clients.load();
        let mut checked = CheckedKey::default();
        if let Some(clients) = &*clients {
            let known =
                sent_keys(headers).find_map(|key| clients.owners.get_key_value(&digest(key)));
            let Some((digest, owner)) = known else {
                let message =
                    "no valid API key: send one as `Authorization: Bearer KEY` or `x-api-key: KEY`";
                return Err(Refused::new(RefusedKind::Unauthorized, message));
            };

            checked.owner.clone_from(owner);
            checked.key = Some(AdmittedKeyHandle {
                keys: Arc::clone(self),
                digest: *digest,
            });
        }

        // A key with attributes sets the tenant and the priority, so its client may not.
        if checked.owner.is_some() {
            for name in CLAIM_HEADERS.into_iter().chain(ENGINE_CLAIMS) {
                headers.remove(name);
            }
        }

        let for_engines = self.engines.header();
        if clients.is_some() || for_engines.is_some() {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        if let Some(key) = for_engines {
            headers.insert(AUTHORIZATION, key);
        }
        Ok(checked)
    }
}

/// Tells clients apart, also if only the engines check their keys. [`Keys::check`] removes what it reads.
pub(crate) fn hash_of_sent_keys(headers: &HeaderMap) -> u64 {
    sent_keys(headers).fold(0, |hash, key| router_decision::stable_hash(&(hash, key)))
}

fn sent_keys(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let plain = headers.get(API_KEY).map(HeaderValue::as_bytes);
    bearer_token(headers).into_iter().chain(plain)
}

/// `meanwhile` says what holds until the file is repaired.
fn finding(path: &Path, level: Level, seen: String, meanwhile: &str) -> Finding {
    Finding {
        level,
        kind: FindingKind::InvalidApiKeys,
        subject: format!("gateway.keys {}", path.display()),
        seen,
        expected: "lines of KEY [name=NAME] [tenant=NAME] [priority=NUMBER] [models=A,B] \
                   [regions=A,B] [peer=NAME] [requests=NUMBER] [ttft=TIME] [administration=true]"
            .to_owned(),
        fix: format!("fix the file; it is reloaded automatically. Until then {meanwhile}"),
    }
}

fn unusable(path: &Path, source: io::Error) -> KeyFileError {
    KeyFileError {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_reload_revokes_keys_keeps_counters_and_reports_errors() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keys");

        std::fs::write(&path, "# ours\na name=ann\nb priority=x\n").unwrap();
        let wrong = Keys::check_files(Some(path.clone()), None).unwrap_err();
        assert_eq!(
            wrong.source.to_string(),
            "line 3: `priority` is not a whole number"
        );

        for line in ["a model=q", "a,name=ann", "\"a\"", "- a", "a ann"] {
            std::fs::write(&path, line).unwrap();
            let note = Keys::check_files(Some(path.clone()), None).unwrap();
            assert!(
                note.is_some_and(|note| note.starts_with("line 1")),
                "{line}"
            );
        }

        std::fs::write(&path, "a name=ann\nb\n").unwrap();
        let keys = Arc::new(Keys::read(Some(path.clone()), None).unwrap());
        let check = |key| {
            keys.check(&mut HeaderMap::from_iter([(
                API_KEY,
                HeaderValue::from_static(key),
            )]))
        };
        check("a")
            .unwrap()
            .owner
            .unwrap()
            .stats
            .as_ref()
            .unwrap()
            .requests
            .inc();

        for (text, valid, level) in [
            (" \n", [true, true, false], Some(Level::Error)),
            (
                "b models=\nc name=ann\n",
                [false, false, true],
                Some(Level::Error),
            ),
            (
                "a\na models=q\na\nc name=ann\n",
                [false, false, true],
                Some(Level::Error),
            ),
            (
                "b nmae=bob\nc name=ann\n",
                [false, false, true],
                Some(Level::Warning),
            ),
            ("b\nb\nc name=ann\n", [false, true, true], None),
        ] {
            std::fs::write(&path, text).unwrap();
            keys.refresh(&path, keys.load(&path));

            assert_eq!(
                ["a", "b", "c"].map(|key| check(key).is_ok()),
                valid,
                "{text}"
            );
            let mut found = common_server::finding::current().into_iter();
            let found = found.find(|found| found.subject.ends_with(path.to_str().unwrap()));
            assert_eq!(found.map(|found| found.level), level, "{text}");
            assert_eq!(keys.stats()[0].1.requests.get(), 1);
        }
    }

    #[test]
    fn a_file_of_comments_admits_nobody_and_a_missing_one_keeps_the_keys() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keys");
        let headers = || HeaderMap::from_iter([(API_KEY, HeaderValue::from_static("sk-1"))]);
        std::fs::write(&path, "sk-1\n").unwrap();
        let keys = Arc::new(Keys::read(Some(path.clone()), None).unwrap());
        let used = keys.check(&mut headers()).unwrap().key.unwrap();

        std::fs::remove_file(&path).unwrap();
        keys.refresh(&path, keys.load(&path));
        assert!(!used.is_revoked());

        std::fs::write(&path, "# leaked: sk-1\n\n").unwrap();
        keys.refresh(&path, keys.load(&path));
        assert!(used.is_revoked());
        let mut found = common_server::finding::current().into_iter();
        let found = found.find(|found| found.subject.ends_with(path.to_str().unwrap()));
        assert_eq!(found.unwrap().seen, ONLY_COMMENTS);

        assert!(keys.check(&mut headers()).is_err());
        assert!(keys.check(&mut HeaderMap::new()).is_err());

        assert!(Keys::read(Some(path.clone()), None).is_err());
        assert!(Keys::check_files(Some(path), None).is_err());
    }
}
