//! Bearer tokens of incoming and outgoing requests.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::diagnosis::{Diagnoses, Diagnosis, Level};

/// Kubernetes rotates tokens long before they expire, so this is often enough.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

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

/// The token that this process sends. Its file is read again every 10 s.
#[derive(Debug)]
pub struct TokenFile {
    path: PathBuf,
    last: Mutex<LastToken>,
    unreadable: Diagnoses,
}

#[derive(Debug, Default)]
struct LastToken {
    read_at: Option<Instant>,
    header: Option<HeaderValue>,
}

impl TokenFile {
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            last: Mutex::default(),
            unreadable: Diagnoses::default(),
        }
    }

    /// The value of `Authorization`. The last token stays in use while the file is unreadable.
    /// `None` if no token was ever read.
    pub fn header(&self) -> Option<HeaderValue> {
        let mut last = self.last.lock();
        if last.read_at.is_none_or(|at| at.elapsed() > RELOAD_INTERVAL) {
            last.read_at = Some(Instant::now());
            match self.read() {
                Ok(header) => {
                    last.header = Some(header);
                    self.unreadable.clear();
                }
                Err(error) => self.unreadable.set(vec![Diagnosis {
                    level: Level::Error,
                    subject: format!("access.token_file {}", self.path.display()),
                    seen: error.to_string(),
                    expected: "a file with the token that is shown to scorers".to_owned(),
                    advice:
                        "repair the file; it is read again by itself. Until then the token from \
                             before is sent"
                            .to_owned(),
                }]),
            }
        }
        last.header.clone()
    }

    fn read(&self) -> io::Result<HeaderValue> {
        let token = std::fs::read_to_string(&self.path)?;
        if token.trim().is_empty() {
            return Err(io::Error::other("it is empty"));
        }
        let header = HeaderValue::try_from(format!("Bearer {}", token.trim()));
        let mut header = header.map_err(io::Error::other)?;
        header.set_sensitive(true);
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis;

    #[test]
    fn the_last_token_is_sent_while_its_file_is_broken() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let token = TokenFile::new(path.clone());
        let subject = format!("access.token_file {}", path.display());
        for (text, sent, is_broken) in [
            ("", None, true),
            ("one\n", Some("Bearer one"), false),
            ("\n", Some("Bearer one"), true),
            ("two\n", Some("Bearer two"), false),
        ] {
            std::fs::write(&path, text).unwrap();
            token.last.lock().read_at = None;
            let header = token.header();
            assert_eq!(header.as_ref().map(|header| header.to_str().unwrap()), sent);
            let mut found = diagnosis::current().into_iter();
            assert_eq!(found.any(|found| found.subject == subject), is_broken);
        }
    }
}
