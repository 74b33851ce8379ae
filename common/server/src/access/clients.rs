//! Parses the files of clients and looks clients up.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ClientFileError, Right, digest};
use crate::config::entries;
use crate::credential_file;

/// Helm charts up to 0.6.0 have written this line into the main file, before each account of its values.
const CHART_COMMENT: &str = "# From access.serviceAccounts:";
/// The chart never changes the main file. This drop-in file replaces those accounts.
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
    /// A note on each line that repeats an earlier one's credential.
    repeated: Vec<String>,
    /// The files that have at least a comment.
    filled_files: BTreeSet<PathBuf>,
    /// The first mistake of each file.
    pub(super) errors: Vec<ClientFileError>,
}

/// Reads a file of clients, and returns notes on the lines that repeat a credential.
pub async fn check_clients(path: &Path) -> Result<Vec<String>, ClientFileError> {
    Ok(Clients::read(path).await?.repeated)
}

impl Clients {
    /// For a start, which any mistake prevents.
    pub(super) async fn read(path: &Path) -> Result<Self, ClientFileError> {
        let mut clients = Self::read_valid_lines(path).await;
        if clients.errors.is_empty() {
            return Ok(clients);
        }
        Err(clients.errors.swap_remove(0))
    }

    /// The list that replaces this one. Fails only for a fault of the system.
    pub(super) async fn read_again(&self, path: &Path) -> Result<Self, ClientFileError> {
        let mut clients = credential_file::retry_until(
            || Self::read_valid_lines(path),
            |read| read.filled_files.is_superset(&self.filled_files),
        )
        .await;

        if let Some(index) = clients.errors.iter().position(is_system_fault) {
            return Err(clients.errors.swap_remove(index));
        }
        clients.remember_tokens_of(self);
        Ok(clients)
    }

    /// Reads the main file at `path`, and then its drop-in files.
    async fn read_valid_lines(path: &Path) -> Self {
        let mut clients = Self::default();

        let mut folder = path.to_owned();
        folder.as_mut_os_string().push(".d");
        let drop_ins = list_drop_ins(&folder).await;
        let may_replace_accounts = match &drop_ins {
            Ok(files) => files.iter().any(|file| file.ends_with(CHART_ACCOUNTS)),
            Err(_) => true,
        };

        let mut text = credential_file::read(path).await;
        if may_replace_accounts {
            text = text.map(|text| without_chart_accounts(&text));
        }
        clients.add_file(path, text);

        match drop_ins {
            Ok(files) => {
                for file in files {
                    let text = credential_file::read(&file).await;
                    clients.add_file(&file, text);
                }
            }
            Err(error) => clients.errors.push(unreadable(&folder, error)),
        }
        clients
    }

    fn add_file(&mut self, path: &Path, text: io::Result<String>) {
        let text = match text {
            Ok(text) => text,
            Err(error) => return self.errors.push(unreadable(path, error)),
        };
        if !text.trim().is_empty() {
            self.filled_files.insert(path.to_owned());
        }

        let mut first_wrong_line = None;
        for (number, line) in entries(&text) {
            match self.add_line(line) {
                Ok(None) => {}
                Ok(Some(Client { name, .. })) => self.repeated.push(format!(
                    "{}, line {number}: the same credential as that of {name:?}; give each client \
                     its own",
                    path.display()
                )),
                Err(()) => first_wrong_line = first_wrong_line.or(Some(number)),
            }
        }

        if let Some(line) = first_wrong_line {
            let path = path.to_owned();
            self.errors.push(ClientFileError::Line { path, line });
        }
    }

    /// Returns the earlier client with the same credential.
    fn add_line(&mut self, line: &str) -> Result<Option<Client>, ()> {
        let client = |right: &str, name: &str| -> Result<Client, ()> {
            Ok(Client {
                name: name.into(),
                right: right.parse()?,
            })
        };

        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            _ if line.contains(char::REPLACEMENT_CHARACTER) => Err(()),
            [right, "token", name, token] => Ok(self.add_token(token, client(right, name)?)),
            [right, "certificate", name] => {
                let client = client(right, name)?;
                Ok(self.by_certificate.insert(name.to_owned(), client))
            }
            [right, "service-account", account] if account.contains('/') => {
                let client = client(right, account)?;
                Ok(self.by_account.insert(account.to_owned(), client))
            }
            _ => Err(()),
        }
    }

    /// Two clients with one token get the lesser right, so that neither has more than its line says.
    fn add_token(&mut self, token: &str, client: Client) -> Option<Client> {
        let digest = digest(token.as_bytes());
        if let Some(earlier) = self.by_token.get(&digest)
            && earlier.name != client.name
            && earlier.right < client.right
        {
            return Some(earlier.clone());
        }
        self.by_token.insert(digest, client)
    }

    pub(super) fn with_token(&self, token: &[u8]) -> Option<&Client> {
        self.by_token.get(&digest(token))
    }

    /// Notes the tokens of the previous list that this one lacks, so that the log can name their callers.
    fn remember_tokens_of(&mut self, previous: &Self) {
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

fn is_system_fault(error: &ClientFileError) -> bool {
    matches!(error, ClientFileError::Read { source, .. } if credential_file::is_system_fault(source))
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
    use std::time::Duration;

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

    fn parse(text: &str) -> Clients {
        let mut clients = Clients::default();
        clients.add_file(Path::new("clients"), Ok(text.to_owned()));
        clients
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
        let clients = parse(text);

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
    fn token_of_two_clients_has_the_lesser_right_and_gets_a_note() {
        for (text, right) in [
            (
                "ask token grafana a#1 # until May\nadminister token ops a#1",
                Right::Ask,
            ),
            (
                "administer token grafana a#1\nask token ops a#1",
                Right::Ask,
            ),
            (
                "ask token grafana a#1\nwrite token grafana a#1",
                Right::Write,
            ),
        ] {
            let clients = parse(text);

            assert_eq!(clients.with_token(b"a#1").unwrap().right, right, "{text}");
            let is_named = |note: &str| note.contains("line 2") && note.contains("grafana");
            assert!(matches!(&clients.repeated[..], [note] if is_named(note)));
        }
    }

    #[test]
    fn wrong_line_of_clients_is_named_and_costs_only_its_own_client() {
        for line in [
            "own token a b",
            "ask token a",
            "ask token a # to come",
            "ask token a #revoked",
            "ask token a b\u{fffd}",
            "ask",
            "ask certificate a b",
            "ask service-account a",
        ] {
            let clients = parse(&format!("ask token x first\n{line}\nask token y last"));

            let is_named = matches!(clients.errors[..], [ClientFileError::Line { line: 2, .. }]);
            assert!(is_named, "{line}");
            assert_eq!(clients.by_token.len(), 2, "{line}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn file_of_clients_revokes_its_own_clients_only_if_it_stays_blank_or_missing() {
        let spoilers: [fn(&Path); 3] = [
            |file| std::fs::write(file, "").unwrap(),
            |file| std::fs::write(file, b"\0\0").unwrap(),
            |file| std::fs::remove_file(file).unwrap(),
        ];
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("main.d")).unwrap();
        let files = ["main", "main.d/a.clients"].map(|name| root.path().join(name));
        let write_files = || {
            std::fs::write(&files[0], b"# M\xfcller\nask token a main").unwrap();
            std::fs::write(&files[1], "\u{feff}ask token b drop-in\r\n").unwrap();
        };
        let known = |clients: Clients| {
            ["main", "drop-in"].map(|token| clients.with_token(token.as_bytes()).is_some())
        };
        write_files();
        let first = Clients::read(&files[0]).await.unwrap();

        for (file, remaining) in files.iter().zip([[false, true], [true, false]]) {
            for spoil in spoilers {
                spoil(file);
                let for_good = first.read_again(&files[0]).await;
                assert_eq!(known(for_good.unwrap()), remaining);

                let (for_a_moment, ()) = tokio::join!(first.read_again(&files[0]), async {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    write_files();
                });
                assert_eq!(known(for_a_moment.unwrap()), [true, true]);
            }
        }
    }
}
