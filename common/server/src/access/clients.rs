//! Parses the files of clients and looks clients up.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ClientFileError, Right, digest};
use crate::config::decode_text;

/// The Helm chart of 0.3.0 writes this line into the main file, before each account of its values.
const CHART_COMMENT: &str = "# From access.serviceAccounts:";
/// Later charts never change the main file. This drop-in file replaces those accounts.
const CHART_ACCOUNTS: &str = "service-accounts.clients";

/// Older revoked tokens are logged as unknown.
const REVOKED_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) name: Arc<str>,
    pub(crate) right: Right,
}

#[derive(Default)]
pub(super) struct Clients {
    /// Keyed by digest, so that the timing of a lookup does not leak the token.
    by_token: HashMap<[u8; 32], Client>,
    /// The names of the tokens that earlier lists of this process had, the newest first.
    revoked: Vec<([u8; 32], Arc<str>)>,
    by_certificate: HashMap<String, Client>,
    /// Keyed by `NAMESPACE/NAME`.
    by_account: HashMap<String, Client>,
    /// A note on each line that replaces an earlier one.
    repeated: Vec<String>,
    /// The main file has not even a comment.
    pub(super) is_blank: bool,
}

/// Reads a file of clients, and returns notes on the lines that replace earlier ones.
pub async fn check_clients(path: &Path) -> Result<Vec<String>, ClientFileError> {
    Ok(Clients::read(path).await?.repeated)
}

impl Clients {
    /// Reads the main file at `path`, and then its drop-in files.
    pub(super) async fn read(path: &Path) -> Result<Self, ClientFileError> {
        let wrong_line = |path: &Path, line| ClientFileError::Line {
            path: path.to_owned(),
            line,
        };

        let mut text = read_text(path).await?;
        let mut folder = path.to_owned();
        folder.as_mut_os_string().push(".d");
        let drop_ins = list_drop_ins(&folder).await;
        let drop_ins = drop_ins.map_err(|source| unreadable(&folder, source))?;
        if drop_ins.iter().any(|file| file.ends_with(CHART_ACCOUNTS)) {
            text = without_chart_accounts(&text);
        }

        let mut clients = Self::parse(&text).map_err(|line| wrong_line(path, line))?;
        for file in drop_ins {
            let text = read_text(&file).await?;
            let added = clients.add_lines(&file.to_string_lossy(), &text);
            added.map_err(|line| wrong_line(&file, line))?;
        }
        Ok(clients)
    }

    fn parse(text: &str) -> Result<Self, usize> {
        let mut clients = Self {
            is_blank: text.trim().is_empty(),
            ..Self::default()
        };
        clients.add_lines("access.clients", text)?;
        Ok(clients)
    }

    /// Fails with the number of the first line that is wrong.
    fn add_lines(&mut self, origin: &str, text: &str) -> Result<(), usize> {
        for (number, line) in (1_usize..).zip(text.lines()) {
            let replaced = self.add_line(line).map_err(|()| number)?;
            if let Some(Client { name, .. }) = replaced {
                self.repeated.push(format!(
                    "{origin}, line {number}: the same credential as that of {name:?}, \
                     whose name and permission it replaces; give each client its own"
                ));
            }
        }
        Ok(())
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

    /// Notes the tokens of the previous list that this one lacks, so that the log can name their callers.
    pub(super) fn remember_tokens_of(&mut self, previous: &Self) {
        let listed = previous.by_token.iter();
        let listed = listed.map(|(digest, client)| (*digest, Arc::clone(&client.name)));

        self.revoked = listed
            .chain(previous.revoked.iter().cloned())
            .filter(|(digest, _)| !self.by_token.contains_key(digest))
            .take(REVOKED_MAX)
            .collect();
    }

    pub(super) fn former_owner(&self, token: &[u8]) -> Option<&str> {
        let wanted = digest(token);
        let (_, name) = self.revoked.iter().find(|(digest, _)| *digest == wanted)?;
        Some(name)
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

async fn read_text(path: &Path) -> Result<String, ClientFileError> {
    tokio::fs::read(path)
        .await
        .and_then(|bytes| decode_text(&bytes))
        .map_err(|source| unreadable(path, source))
}

fn unreadable(path: &Path, source: io::Error) -> ClientFileError {
    let path = path.to_owned();
    ClientFileError::Read { path, source }
}

/// The folder's files `*.clients`, by name. An editor's backup must not keep a revoked token valid.
async fn list_drop_ins(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = match tokio::fs::read_dir(folder).await {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let mut files = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        let file = entry.path();
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_hidden && file.extension().is_some_and(|ending| ending == "clients") {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Empties the lines of the accounts that follow [`CHART_COMMENT`]. All lines keep their numbers.
fn without_chart_accounts(text: &str) -> String {
    let mut kept = String::new();
    let mut follows_comment = false;
    for line in text.lines() {
        let is_account = line.split_whitespace().nth(1) == Some("service-account");
        if !(follows_comment && is_account) {
            kept.push_str(line);
        }
        kept.push('\n');
        follows_comment = line == CHART_COMMENT;
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(main: &str, drop_ins: &[(&str, &str)]) -> Result<Clients, ClientFileError> {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("clients.txt");
        std::fs::write(&file, main).unwrap();

        let folder = root.path().join("clients.txt.d");
        for (name, text) in drop_ins {
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join(name), text).unwrap();
        }
        Clients::read(&file).await
    }

    #[tokio::test]
    async fn drop_in_files_add_clients_and_their_backups_do_not() {
        let drop_ins = [
            ("fleet.clients", "sample token peers new"),
            ("fleet.clients~", "sample token peers revoked"),
            (".fleet.clients", "sample token peers revoked"),
        ];

        let clients = read("ask token a main", &drop_ins).await.unwrap();

        assert!(clients.with_token(b"main").is_some());
        assert!(clients.with_token(b"new").is_some());
        assert_eq!(clients.with_token(b"revoked"), None);
    }

    #[tokio::test]
    async fn drop_in_error_names_its_file_and_line() {
        let result = read("ask token a b", &[("fleet.clients", "\nask token")]).await;

        let message = result.err().unwrap().to_string();
        assert!(message.contains("fleet.clients\", line 2"), "{message}");
    }

    #[tokio::test]
    async fn drop_in_of_the_chart_replaces_only_the_accounts_from_helm_values() {
        let main = "# From access.serviceAccounts:\nask service-account team/removed\n\
                    ask service-account team/own\n\
                    # From access.serviceAccounts:\nask token a own\n";
        let of_chart = ("service-accounts.clients", "ask service-account team/added");

        let before = read(main, &[]).await.unwrap();
        let after = read(main, &[of_chart]).await.unwrap();

        assert!(before.with_account("team/removed").is_some());
        assert_eq!(after.with_account("team/removed"), None);
        assert!(after.with_account("team/added").is_some());
        assert!(after.with_account("team/own").is_some());
        assert!(after.with_token(b"own").is_some());
    }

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
