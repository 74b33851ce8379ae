//! Bearer tokens of incoming and outgoing requests.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::config::{entries, read_text};
use crate::credential_file::FILE_BYTES_MAX;
use crate::finding::{Finding, FindingKind, FindingReporter, Level};
use crate::reload::RELOAD_INTERVAL;

/// How long one request waits for a token file, which may be on a network volume that hangs.
const READ_WAIT: Duration = Duration::from_millis(100);

/// The token of `Authorization: Bearer TOKEN`.
#[must_use]
pub fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// The SHA-256 digest by which secrets are compared. Surrounding white space is ignored.
#[must_use]
pub fn digest(secret: &[u8]) -> [u8; 32] {
    Sha256::digest(secret.trim_ascii()).into()
}

/// The keys in a file, each with its line. A word that begins with `#` opens a comment. A file without
/// a key is an error.
pub fn read_keys(path: &Path) -> io::Result<Vec<(usize, String)>> {
    let text = read_text(path, FILE_BYTES_MAX)?;
    let keys: Vec<_> = entries(&text)
        .map(|(line, key)| (line, key.replace('\t', " ")))
        .collect();
    if keys.is_empty() {
        return Err(io::Error::other(
            "the file has no key: it is empty, or all comments",
        ));
    }
    Ok(keys)
}

/// `Bearer KEY`, as a header's value that is never logged.
pub fn bearer_header(key: &str) -> io::Result<HeaderValue> {
    let text = format!("Bearer {}", key.trim());
    let mut header = HeaderValue::from_bytes(text.as_bytes()).map_err(io::Error::other)?;
    header.set_sensitive(true);
    Ok(header)
}

/// A token that this process sends: the first key of a file, which is read again every 2 s.
#[derive(Debug)]
pub struct TokenFile {
    /// The setting or flag that names the file.
    setting: &'static str,
    path: PathBuf,
    last: Mutex<CachedToken>,
    unreadable: FindingReporter,
}

#[derive(Debug, Default)]
struct CachedToken {
    read_at: Option<Instant>,
    header: Option<HeaderValue>,
    /// A read that has taken longer than [`READ_WAIT`].
    slow_read: Option<Receiver<io::Result<HeaderValue>>>,
}

impl TokenFile {
    #[must_use]
    pub fn new(setting: &'static str, path: PathBuf) -> Self {
        Self {
            setting,
            path,
            last: Mutex::default(),
            unreadable: FindingReporter::default(),
        }
    }

    /// The value of `Authorization`. The last token stays in use while the file is unreadable.
    /// `None` if no token was ever read.
    pub fn header(&self) -> Option<HeaderValue> {
        let mut last = self.last.lock();
        let read = match last.read_at {
            None => self.read(),
            Some(read_at) if read_at.elapsed() > RELOAD_INTERVAL => self.read_on_thread(&mut last),
            Some(_) => return last.header.clone(),
        };

        last.read_at = Some(Instant::now());
        match read {
            Ok(header) => {
                last.header = Some(header);
                self.unreadable.clear();
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => self.unreadable.set(vec![self.finding(&error)]),
        }
        last.header.clone()
    }

    /// Reads the file at once. An error says why the file cannot be used.
    pub fn read(&self) -> io::Result<HeaderValue> {
        read_header(&self.path)
    }

    /// Fails with `WouldBlock` if the read is slow. The next call then takes its result.
    fn read_on_thread(&self, last: &mut CachedToken) -> io::Result<HeaderValue> {
        if let Some(slow_read) = &last.slow_read {
            let hangs = |_| io::Error::other("reading the file does not end");
            let read = slow_read.try_recv().map_err(hangs)?;
            last.slow_read = None;
            return read;
        }

        let (sender, receiver) = mpsc::sync_channel(1);
        let path = self.path.clone();
        thread::Builder::new().spawn(move || sender.send(read_header(&path)))?;

        receiver.recv_timeout(READ_WAIT).unwrap_or_else(|_| {
            last.slow_read = Some(receiver);
            Err(io::ErrorKind::WouldBlock.into())
        })
    }

    fn finding(&self, error: &io::Error) -> Finding {
        Finding {
            level: Level::Error,
            kind: FindingKind::InvalidAccessFile,
            subject: format!("{} {}", self.setting, self.path.display()),
            seen: error.to_string(),
            expected: "a file with a key on its first line".to_owned(),
            fix: "fix the file; it is reloaded automatically. Until then the previous token is \
                     sent"
                .to_owned(),
        }
    }
}

fn read_header(path: &Path) -> io::Result<HeaderValue> {
    let keys = read_keys(path)?;
    let (_line, first_key) = &keys[0];
    bearer_header(first_key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding;

    #[test]
    fn the_last_token_is_sent_while_its_file_is_broken() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let token = TokenFile::new("access.token_file", path.clone());
        let subject = format!("access.token_file {}", path.display());

        for (text, sent, is_broken) in [
            ("", None, true),
            ("one\n", Some("Bearer one"), false),
            ("\n", Some("Bearer one"), true),
            ("two\n", Some("Bearer two"), false),
            ("\u{feff}# May\r\n3 # new\r\n", Some("Bearer 3"), false),
        ] {
            std::fs::write(&path, text).unwrap();
            token.last.lock().read_at = None;
            let header = token.header();

            assert_eq!(header.as_ref().map(|header| header.to_str().unwrap()), sent);
            let mut found = finding::current().into_iter();
            assert_eq!(found.any(|found| found.subject == subject), is_broken);
        }
    }

    #[test]
    fn token_file_that_hangs_leaves_the_last_token_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        std::fs::write(&path, "one").unwrap();
        let token = TokenFile::new("access.token_file", path.clone());
        token.header();
        let reloaded = || {
            token.last.lock().read_at = Instant::now().checked_sub(2 * RELOAD_INTERVAL);
            token.header().unwrap()
        };

        std::fs::remove_file(&path).unwrap();
        let made = std::process::Command::new("mkfifo").arg(&path).status();
        assert!(made.unwrap().success());
        assert_eq!([reloaded(), reloaded()], ["Bearer one"; 2]);

        std::fs::write(&path, "two").unwrap();
        while reloaded() != "Bearer two" {
            thread::yield_now();
        }
    }
}
