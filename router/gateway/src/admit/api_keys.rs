//! API keys: those that clients must present, and the one for engines. Both files are reloaded
//! periodically, so a new key takes effect within seconds.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use arc_swap::ArcSwapOption;
use common_engine::EngineApiKey;
use common_openai::{Refused, RefusedKind};
use common_server::access::{bearer_token, digest};
use common_server::config::entries;
use common_server::credential_file;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use common_server::metrics::Counter;
use common_server::reload::{RELOAD_INTERVAL, ReloadTimer};
use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, HeaderValue};
use tokio_util::sync::CancellationToken;

use crate::admit::key_line::{self, KeyAttributes};

/// The wrong lines that an error names.
const WRONG_LINES_MAX: usize = 16;

const NO_KEY: &str = "the file has no key: it is empty, or all comments";

/// Where Anthropic's clients send their key.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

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
    /// Stays set when the last `tenant` leaves the file, because engines still have its prompts and objects.
    has_tenants: AtomicBool,
    pub(crate) engines: EngineApiKey,
    findings: FindingReporter,
}

#[derive(Debug, Default)]
struct KeyTable {
    /// By digest, so that comparison time reveals nothing about a key. `None` for a plain key.
    owners: BTreeMap<[u8; 32], Option<Arc<KeyOwner>>>,
    has_tenants: bool,
    has_peers: bool,
    by_name: BTreeMap<String, Arc<KeyStats>>,
    /// What is wrong with the first lines that were left out.
    wrong: Vec<String>,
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
    pub(crate) fn digest(&self) -> [u8; 32] {
        self.digest
    }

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
    /// Names keep their counts from `before`. A wrong line costs only its own key, so that it cannot
    /// keep a revoked key valid.
    fn of(text: &str, before: &Self) -> Self {
        let mut table = Self::default();
        let mut disabled = Vec::new();
        let mut key = "";
        for (number, line) in entries(text) {
            // Attributes on a line of their own are meant to restrict the key above them.
            let (first_word, _) = key_line::split(line);
            if !key_line::is_attribute(first_word) {
                key = first_word;
            }

            if let Err(why) = table.add_line(&line.replace('\t', " "), before) {
                disabled.push(key);
                if table.wrong.len() < WRONG_LINES_MAX {
                    table.wrong.push(format!("line {number}: {why}"));
                }
            }
        }

        // Another line may have the same key, without the restrictions that the wrong line means.
        for key in disabled {
            table.owners.remove(&digest(key.as_bytes()));
        }
        table
    }

    fn add_line(&mut self, line: &str, before: &Self) -> Result<(), String> {
        let (key, attributes) = key_line::parse(line)?;

        let key = digest(key.as_bytes());
        if let Some(known) = self.owners.get(&key)
            && known.as_ref().map(|owner| &owner.attributes) != attributes.as_ref()
        {
            return Err("it appears twice, with different attributes".to_owned());
        }

        let owner = attributes.map(|attributes| {
            self.has_tenants |= attributes.tenant.is_some();
            self.has_peers |= attributes.is_peer;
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
        let meanwhile = if self.owners.is_empty() {
            "nobody is admitted"
        } else {
            "that key is not valid"
        };
        Some(finding(path, &self.mistake()?, meanwhile))
    }

    fn mistake(&self) -> Option<String> {
        if self.wrong.is_empty() {
            return self.owners.is_empty().then(|| NO_KEY.to_owned());
        }
        Some(self.wrong.join(". Also "))
    }
}

impl Keys {
    /// `clients` has one key per line, each with or without attributes. `engines` has one key.
    ///
    /// # Errors
    /// If a file cannot be read, or has no valid key, so that a rollout stops at it. A wrong line
    /// beside a valid key is a finding.
    pub fn read(clients: Option<PathBuf>, engines: Option<PathBuf>) -> Result<Self, KeyFileError> {
        let keys = Self {
            clients_file: clients,
            engines: EngineApiKey::from_file("gateway.engine_key", engines.clone()),
            ..Self::default()
        };

        if let Some(path) = &keys.clients_file {
            let text = credential_file::read_blocking(path);
            let table = keys.install(path, &text.map_err(|source| unusable(path, source))?);
            if table.owners.is_empty() {
                let mistake = table.mistake().unwrap_or_default();
                return Err(unusable(path, io::Error::other(mistake)));
            }
        }
        if let (EngineApiKey::File(file), Some(path)) = (&keys.engines, engines) {
            file.read().map_err(|source| unusable(&path, source))?;
        }
        Ok(keys)
    }

    /// For a check before a start.
    ///
    /// # Errors
    /// As [`Self::read`], and for a wrong line.
    pub fn check_files(
        clients: Option<PathBuf>,
        engines: Option<PathBuf>,
    ) -> Result<(), KeyFileError> {
        let keys = Self::read(clients, engines)?;

        let table = keys.clients.load_full().unwrap_or_default();
        match (&keys.clients_file, table.mistake()) {
            (Some(path), Some(mistake)) => Err(unusable(path, io::Error::other(mistake))),
            _ => Ok(()),
        }
    }

    /// Reloads the clients' keys until `stop`.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let mut timer = ReloadTimer::new(RELOAD_INTERVAL);
        let mut loaded_text = None;
        while stop.run_until_cancelled(timer.due()).await.is_some() {
            let reloading = Arc::clone(&self).reload(loaded_text);
            loaded_text = stop.run_until_cancelled(reloading).await.flatten();
        }
    }

    /// Takes and returns the text of the keys in use, if it is known.
    async fn reload(self: Arc<Self>, loaded_text: Option<String>) -> Option<String> {
        let path = self.clients_file.clone()?;

        let read = credential_file::retry_until(
            || credential_file::read(&path),
            |read| read.as_ref().is_ok_and(|text| !text.trim().is_empty()),
        );
        let text = match read.await {
            Ok(text) => text,
            Err(error) => {
                self.handle_unreadable(&path, &error);
                return None;
            }
        };

        // To compare a large file is far cheaper than to hash each of its keys.
        if loaded_text.as_ref() == Some(&text) {
            return loaded_text;
        }
        let installing = tokio::task::spawn_blocking(move || {
            self.install(&path, &text);
            text
        });
        installing.await.ok()
    }

    fn install(&self, path: &Path, text: &str) -> Arc<KeyTable> {
        let before = self.clients.load_full().unwrap_or_default();
        let table = Arc::new(KeyTable::of(text, &before));

        self.has_tenants
            .fetch_or(table.has_tenants, Ordering::SeqCst);
        self.clients.store(Some(Arc::clone(&table)));
        self.findings.set(Vec::from_iter(table.finding(path)));
        table
    }

    fn handle_unreadable(&self, path: &Path, error: &io::Error) {
        let meanwhile = if credential_file::is_system_fault(error) {
            "its last keys stay valid"
        } else {
            self.clients.store(Some(Arc::default()));
            "nobody is admitted"
        };
        self.findings
            .set(vec![finding(path, &error.to_string(), meanwhile)]);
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

    pub(crate) fn has_tenants(&self) -> bool {
        self.has_tenants.load(Ordering::SeqCst)
    }

    pub(crate) fn has_peers(&self) -> bool {
        let clients = self.clients.load();
        clients.as_deref().is_some_and(|table| table.has_peers)
    }

    /// The digests that begin with `start`, among those of the keys with this `tenant` attribute.
    pub(crate) fn digests_of(&self, tenant: Option<&str>, start: [u8; 4]) -> Vec<[u8; 32]> {
        let table = self.clients.load_full().unwrap_or_default();
        let mut least = [0; 32];
        least[..start.len()].copy_from_slice(&start);

        let mut digests = Vec::new();
        let from_least = table.owners.range(least..);
        for (digest, owner) in from_least.take_while(|(digest, _)| digest.starts_with(&start)) {
            if owner
                .as_ref()
                .and_then(|owner| owner.attributes.tenant.as_deref())
                == tenant
            {
                digests.push(*digest);
            }
        }
        digests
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
fn finding(path: &Path, seen: &str, meanwhile: &str) -> Finding {
    Finding {
        level: Level::Error,
        kind: FindingKind::InvalidApiKeys,
        subject: format!("gateway.keys {}", path.display()),
        seen: seen.to_owned(),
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
    use std::fs;
    use std::time::Duration;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn tenants_stay_isolated_after_the_last_one_has_left_the_file() {
        let keys = Keys::default();
        let has_tenants_after = |text| {
            keys.install(Path::new("keys"), text);
            keys.has_tenants()
        };

        assert!(!has_tenants_after("sk-1 name=lab"));
        assert!(has_tenants_after("sk-1 tenant=lab"));
        assert!(has_tenants_after("sk-1 name=lab"));
    }

    struct KeyFile {
        path: PathBuf,
        keys: Arc<Keys>,
        _folder: TempDir,
    }

    impl KeyFile {
        fn with(text: &str) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("keys");
            fs::write(&path, text).unwrap();

            Self {
                keys: Arc::new(Keys::read(Some(path.clone()), None).unwrap()),
                path,
                _folder: folder,
            }
        }

        async fn reload(&self) {
            Arc::clone(&self.keys).reload(None).await;
        }

        fn check(&self, key: &'static str) -> Option<CheckedKey> {
            let mut headers = HeaderMap::from_iter([(API_KEY, HeaderValue::from_static(key))]);
            self.keys.check(&mut headers).ok()
        }

        fn finding(&self) -> Option<Finding> {
            let mut found = common_server::finding::current().into_iter();
            found.find(|found| found.subject.ends_with(self.path.to_str().unwrap()))
        }
    }

    #[tokio::test]
    async fn key_file_reload_revokes_keys_and_a_wrong_line_costs_only_its_own_key() {
        let file = KeyFile::with("sk-a name=ann\nsk-b\n");
        let ann = file.check("sk-a").unwrap().owner.unwrap();
        ann.stats.as_ref().unwrap().requests.inc();

        for (lines, is_b_valid, is_reported) in [
            (&b"sk-b models="[..], false, true),
            (b"sk-b nmae=bob", false, true),
            (b"sk-b\nsk-b models=q\nsk-b", false, true),
            (b"sk-b\nsk-b tennant=lab", false, true),
            (b"sk-b name=bob\n  models=q", false, true),
            (b"api_key\nsk-b", true, true),
            (b"sk-b # M\xfcller", true, false),
            (b"sk-b\nsk-b", true, false),
        ] {
            fs::write(&file.path, [lines, b"\nsk-c name=ann\n"].concat()).unwrap();
            file.reload().await;

            let lines = String::from_utf8_lossy(lines);
            let valid = ["sk-a", "api_key", "sk-b", "sk-c"].map(|key| file.check(key).is_some());
            assert_eq!(valid, [false, false, is_b_valid, true], "{lines}");
            assert_eq!(file.finding().is_some(), is_reported, "{lines}");
            assert_eq!(file.keys.stats()[0].1.requests.get(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_file_that_stays_without_a_key_admits_nobody_and_starts_no_gateway() {
        let spoilers: [fn(&Path); 5] = [
            |path| fs::write(path, "# leaked: sk-1\n").unwrap(),
            |path| fs::write(path, "[support]\n").unwrap(),
            |path| fs::write(path, " \n").unwrap(),
            |path| fs::write(path, "s\0k\0").unwrap(),
            |path| fs::remove_file(path).unwrap(),
        ];
        for spoil in spoilers {
            let file = KeyFile::with("sk-1\n");
            let used = file.check("sk-1").unwrap().key.unwrap();

            spoil(&file.path);
            file.reload().await;

            assert!(used.is_revoked());
            assert!(file.check("sk-1").is_none());
            assert!(file.keys.check(&mut HeaderMap::new()).is_err());
            assert!(file.finding().unwrap().fix.ends_with("nobody is admitted"));
            assert!(Keys::read(Some(file.path.clone()), None).is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_file_that_is_blank_for_a_moment_revokes_nothing() {
        let file = KeyFile::with("sk-1\n");
        fs::write(&file.path, "").unwrap();

        tokio::join!(file.reload(), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(file.check("sk-1").is_some());
            fs::write(&file.path, "sk-1\n").unwrap();
        });

        assert!(file.check("sk-1").is_some());
    }

    #[test]
    fn key_file_revokes_nothing_while_the_process_is_out_of_descriptors() {
        const EMFILE: i32 = 24;
        let file = KeyFile::with("sk-1\n");

        let error = io::Error::from_raw_os_error(EMFILE);
        file.keys.handle_unreadable(&file.path, &error);

        assert!(file.check("sk-1").is_some() && file.finding().is_some());
    }

    #[test]
    fn key_file_check_names_the_wrong_lines_that_a_gateway_starts_with() {
        let file = KeyFile::with("# ours\nsk-a name=ann\nsk-b priority=x\nsk-c ttft=0s\n");

        let wrong = Keys::check_files(Some(file.path), None).unwrap_err();

        let expected = "line 3: `priority` is not a whole number. Also line 4: `ttft` is not a time \
                        above 0, such as 5s or 800ms";
        assert_eq!(wrong.source.to_string(), expected);
    }
}
