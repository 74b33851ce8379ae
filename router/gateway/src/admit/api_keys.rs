//! API keys: those that clients must present, and the one for engines. Both files are reloaded
//! periodically, so a new key takes effect within seconds.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use common_engine::EngineKey;
use common_server::access::{bearer_token, digest, read_keys};
use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, HeaderValue};
use router_openai::{CLAIM_HEADERS, Refused, RefusedKind};
use tokio_util::sync::CancellationToken;

use crate::access_log::KeyStats;
use crate::admit::key_line::{self, KeyAttributes};

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Where Anthropic's clients send their key.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The headers that name a priority for engines.
const ENGINE_CLAIMS: [&str; 2] = ["x-override-priority", "x-vllm-priority"];

/// A file with keys cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot read keys", .path.display())]
pub struct KeysError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

#[derive(Debug, Default)]
pub struct Keys {
    clients_file: Option<PathBuf>,
    /// `None`: clients need no key.
    clients: ArcSwapOption<KeyTable>,
    pub(crate) engines: EngineKey,
    findings: Diagnoses,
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
    doubtful: Option<String>,
}

#[derive(Debug)]
pub(crate) struct KeyOwner {
    pub(crate) attributes: KeyAttributes,
    /// Shared by the keys of one name. `None` without a name.
    pub(crate) stats: Option<Arc<KeyStats>>,
}

impl KeyTable {
    /// Names keep their counts from `before`.
    fn of(lines: &[(usize, String)], before: &Self) -> Self {
        let mut table = Self::default();
        for (number, line) in lines {
            if let Err(why) = table.add_line(*number, line, before)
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
        if self.doubtful.is_none() {
            let doubt = key_line::doubt(key, attributes.as_ref());
            self.doubtful = doubt.map(|doubt| format!("line {number}: {doubt}"));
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

    fn finding(&self, path: &Path) -> Option<Diagnosis> {
        if let Some(wrong) = self.wrong.clone() {
            return Some(finding(path, Level::Error, wrong, "that key is not valid"));
        }

        let doubtful = self.doubtful.clone()?;
        Some(finding(
            path,
            Level::Warning,
            doubtful,
            "the line counts as it is written",
        ))
    }
}

impl Keys {
    /// `clients` has one key per line, each with or without attributes. `engines` has one key.
    ///
    /// # Errors
    /// If a file cannot be read, or has no key. A wrong line is a finding.
    pub fn read(clients: Option<PathBuf>, engines: Option<PathBuf>) -> Result<Self, KeysError> {
        let keys = Self {
            clients_file: clients,
            engines: EngineKey::from_file("gateway.engine_key", engines.clone()),
            ..Self::default()
        };

        if let Some(path) = &keys.clients_file {
            let table = keys.load(path).map_err(|source| unusable(path, source))?;
            keys.refresh(path, Ok(table));
        }
        if let (EngineKey::File(file), Some(path)) = (&keys.engines, engines) {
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
    ) -> Result<Option<String>, KeysError> {
        let keys = Self::read(None, engines)?;
        let Some(path) = clients else { return Ok(None) };

        let table = keys.load(&path).map_err(|source| unusable(&path, source))?;
        match table.wrong {
            Some(wrong) => Err(unusable(&path, io::Error::other(wrong))),
            None => Ok(table.doubtful),
        }
    }

    /// Reloads the files until `stop`. The last keys of an unreadable file stay in use.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let pause = || stop.run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL));
        let mut loaded_text = None;
        while pause().await.is_some() {
            let Some(path) = &self.clients_file else {
                continue;
            };

            // To compare a large file is far cheaper than to hash each of its keys.
            let text = std::fs::read(path).ok();
            if text.is_none() || text != loaded_text {
                let table = self.load(path);
                let is_unchanged = std::fs::read(path).ok() == text;
                loaded_text = text.filter(|_| table.is_ok() && is_unchanged);
                self.refresh(path, table);
            }
        }
    }

    fn load(&self, path: &Path) -> io::Result<KeyTable> {
        let before = self.clients.load_full().unwrap_or_default();
        Ok(KeyTable::of(&read_keys(path)?, &before))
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

    /// Checks the client's key, and returns its owner unless it is a plain key. Removes the key from
    /// the headers if the gateway checks keys or has its own key for engines.
    pub(crate) fn check(&self, headers: &mut HeaderMap) -> Result<Option<Arc<KeyOwner>>, Refused> {
        let clients = self.clients.load();
        let mut owner = None;
        if let Some(clients) = &*clients {
            let Some(known) = sent_keys(headers).find_map(|key| clients.owners.get(&digest(key)))
            else {
                let message =
                    "no valid API key: send one as `Authorization: Bearer KEY` or `x-api-key: KEY`";
                return Err(Refused::new(RefusedKind::Unauthorized, message));
            };
            owner.clone_from(known);
        }

        // A key with attributes sets the tenant and the priority, so its client may not.
        if owner.is_some() {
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
        Ok(owner)
    }
}

fn sent_keys(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let plain = headers.get(API_KEY).map(HeaderValue::as_bytes);
    bearer_token(headers).into_iter().chain(plain)
}

/// `meanwhile` says what holds until the file is repaired.
fn finding(path: &Path, level: Level, seen: String, meanwhile: &str) -> Diagnosis {
    Diagnosis {
        level,
        subject: format!("gateway.keys {}", path.display()),
        seen,
        expected: "lines of KEY [name=NAME] [tenant=NAME] [priority=NUMBER] [models=A,B] \
                   [regions=A,B] [peer=NAME]"
            .to_owned(),
        advice: format!("fix the file; it is reloaded automatically. Until then {meanwhile}"),
    }
}

fn unusable(path: &Path, source: io::Error) -> KeysError {
    KeysError {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_file_revokes_keys_and_keeps_counts_and_its_faults_are_findings() {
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
        let keys = Keys::read(Some(path.clone()), None).unwrap();
        let check = |key| {
            keys.check(&mut HeaderMap::from_iter([(
                API_KEY,
                HeaderValue::from_static(key),
            )]))
        };
        check("a")
            .unwrap()
            .unwrap()
            .stats
            .as_ref()
            .unwrap()
            .requests
            .inc();
        for (text, valid, level) in [
            ("# none\n", [true, true, false], Some(Level::Error)),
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
            let mut found = common_server::diagnosis::current().into_iter();
            let found = found.find(|found| found.subject.ends_with(path.to_str().unwrap()));
            assert_eq!(found.map(|found| found.level), level, "{text}");
            assert_eq!(keys.stats()[0].1.requests.get(), 1);
        }
    }
}
