//! Parses the file of clients and looks clients up.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use super::{ClientFileError, Right, digest};
use crate::config::decode_text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) name: Arc<str>,
    pub(crate) right: Right,
}

#[derive(Default)]
pub(super) struct Clients {
    /// Keyed by digest, so that the timing of a lookup does not leak the token.
    by_token: HashMap<[u8; 32], Client>,
    by_certificate: HashMap<String, Client>,
    /// Keyed by `NAMESPACE/NAME`.
    by_account: HashMap<String, Client>,
    /// A note on each line that replaces an earlier one.
    repeated: Vec<String>,
    /// The file has not even a comment.
    pub(super) is_blank: bool,
}

/// Reads a file of clients, and returns notes on the lines that replace earlier ones.
pub async fn check_clients(path: &Path) -> Result<Vec<String>, ClientFileError> {
    Ok(Clients::read(path).await?.repeated)
}

impl Clients {
    pub(super) async fn read(path: &Path) -> Result<Self, ClientFileError> {
        let text = tokio::fs::read(path)
            .await
            .and_then(|bytes| decode_text(&bytes))
            .map_err(|source| ClientFileError::Read {
                path: path.to_owned(),
                source,
            })?;

        Self::parse(&text).map_err(|line| ClientFileError::Line {
            path: path.to_owned(),
            line,
        })
    }

    /// Fails with the number of the first line that is wrong.
    fn parse(text: &str) -> Result<Self, usize> {
        let mut clients = Self {
            is_blank: text.trim().is_empty(),
            ..Self::default()
        };
        for (number, line) in (1_usize..).zip(text.lines()) {
            let replaced = clients.add_line(line).map_err(|()| number)?;
            if let Some(Client { name, .. }) = replaced {
                clients.repeated.push(format!(
                    "access.clients, line {number}: the same credential as that of {name:?}, \
                     whose name and permission it replaces; give each client its own"
                ));
            }
        }
        Ok(clients)
    }

    /// Adds the line's client, if it has one. Returns the earlier client with the same credential.
    fn add_line(&mut self, line: &str) -> Result<Option<Client>, ()> {
        let client = |right: &str, name: &str| -> Result<Client, ()> {
            Ok(Client {
                name: name.into(),
                right: right.parse()?,
            })
        };
        // A token may begin with `#`, so a comment begins only after a whole entry.
        let is_end = |rest: &[&str]| rest.first().is_none_or(|word| word.starts_with('#'));

        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            words if is_end(words) => Ok(None),
            [right, "token", name, token, rest @ ..] if is_end(rest) && *token != "#" => {
                let client = client(right, name)?;
                Ok(self.by_token.insert(digest(token.as_bytes()), client))
            }
            [right, "certificate", name, rest @ ..] if is_end(rest) => {
                let client = client(right, name)?;
                Ok(self.by_certificate.insert((*name).to_owned(), client))
            }
            [right, "service-account", account, rest @ ..]
                if is_end(rest) && account.contains('/') =>
            {
                let client = client(right, account)?;
                Ok(self.by_account.insert((*account).to_owned(), client))
            }
            _ => Err(()),
        }
    }

    pub(super) fn with_token(&self, token: &[u8]) -> Option<&Client> {
        self.by_token.get(&digest(token))
    }

    pub(super) fn have_accounts(&self) -> bool {
        !self.by_account.is_empty()
    }

    pub(super) fn with_account(&self, account: &str) -> Option<&Client> {
        self.by_account.get(account)
    }

    /// The client for the first listed name among a certificate's `names`.
    pub(super) fn with_certificate(&self, names: &[String]) -> Option<&Client> {
        names.iter().find_map(|name| self.by_certificate.get(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_file_grants_rights_by_token_or_certificate() {
        let text = "# who\n\nadminister token ops s3cret\n  write certificate picker.svc\n";
        let clients = Clients::parse(text).ok().unwrap();

        let ops = clients.with_token(b"s3cret").unwrap();
        assert_eq!((&*ops.name, ops.right), ("ops", Right::Administer));
        assert_eq!(clients.with_token(b"s3cre"), None);

        let names = ["x".to_owned(), "picker.svc".to_owned()];
        assert_eq!(
            clients.with_certificate(&names).unwrap().right,
            Right::Write
        );
        assert_eq!(clients.with_certificate(&[]), None);
    }

    #[test]
    fn clients_file_reports_duplicate_token_and_ignores_comments() {
        let text = "ask token grafana #1 # until May\nadminister token ops #1\n";
        let clients = Clients::parse(text).ok().unwrap();
        assert_eq!(&*clients.with_token(b"#1").unwrap().name, "ops");
        assert!(
            matches!(&clients.repeated[..], [note] if note.contains("line 2") && note.contains("grafana"))
        );
    }

    #[test]
    fn clients_file_error_names_the_line() {
        for line in [
            "own token a b",
            "ask token a",
            "ask token a # to come",
            "ask",
            "ask certificate a b",
            "ask service-account a",
        ] {
            let text = format!("ask token a b\n{line}");
            assert_eq!(Clients::parse(&text).err(), Some(2), "{line}");
        }
    }
}
