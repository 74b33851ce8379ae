//! Fills the chart's Secret of credentials, for tools such as Argo CD that render the chart without
//! a cluster. Each rendering has new credentials in a second Secret, the seed.

use std::collections::BTreeMap;

use common_server::finding::with_causes;
use futures::future::BoxFuture;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;

use super::client;

/// The entry with the list of clients.
const CLIENTS: &str = "clients";
/// The chart writes this line before each client that comes from its values.
const CHART_COMMENT: &str = "# From access.serviceAccounts:";
/// The entries that a release gains when it joins a fleet of clusters.
const FLEET_TOKENS: [&str; 2] = ["peer-token", "scheduler-token"];

type Entries = BTreeMap<String, ByteString>;

/// Copies the seed into an empty Secret. A filled Secret takes only the seed's service accounts, and
/// the fleet's tokens if it lacks them.
///
/// # Errors
/// Why a Secret cannot be read or written. A concurrent change fails the write, and is not lost.
pub fn fill_secret(name: String, seed_name: String) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        let (client, _) = client(None).await.map_err(|error| with_causes(&error))?;
        let secrets: Api<Secret> = Api::default_namespaced(client);

        let seed = read(&secrets, &seed_name).await?;
        let mut secret = read(&secrets, &name).await?;
        let installed = secret.data.take().unwrap_or_default();
        secret.data = Some(filled(installed, seed.data.unwrap_or_default()));

        let options = PostParams::default();
        match secrets.replace(&name, &options, &secret).await {
            Ok(_) => Ok(()),
            Err(error) => Err(failure("update", &name, &error)),
        }
    })
}

async fn read(secrets: &Api<Secret>, name: &str) -> Result<Secret, String> {
    let secret = secrets.get(name).await;
    secret.map_err(|error| failure("get", name, &error))
}

fn failure(verb: &str, name: &str, error: &kube::Error) -> String {
    let cause = super::errors::describe(error);
    format!("cannot {verb} the Secret {name}: {cause}; apply all of the chart's objects again")
}

fn filled(mut installed: Entries, seed: Entries) -> Entries {
    if installed.is_empty() {
        return seed;
    }

    let mut clients = ClientLinesByOrigin::of(&installed).others;
    let seed_clients = ClientLinesByOrigin::of(&seed);
    for entry in FLEET_TOKENS {
        if let Some(token) = seed.get(entry)
            && !installed.contains_key(entry)
        {
            let mut lines = seed_clients.others.split_inclusive('\n');
            clients.extend(lines.find(|line| line.trim_end().as_bytes().ends_with(&token.0)));
            installed.insert(entry.to_owned(), token.clone());
        }
    }

    clients.push_str(&seed_clients.from_values);
    installed.insert(CLIENTS.to_owned(), ByteString(clients.into_bytes()));
    installed
}

/// A list of clients, split by where its lines come from.
#[derive(Default)]
struct ClientLinesByOrigin {
    from_values: String,
    others: String,
}

impl ClientLinesByOrigin {
    fn of(entries: &Entries) -> Self {
        let mut lines = Self::default();
        let Some(ByteString(list)) = entries.get(CLIENTS) else {
            return lines;
        };

        let mut follows_comment = false;
        for line in String::from_utf8_lossy(list).lines() {
            let is_comment = line == CHART_COMMENT;
            let part = if is_comment || follows_comment {
                &mut lines.from_values
            } else {
                &mut lines.others
            };
            part.push_str(line);
            part.push('\n');
            follows_comment = is_comment;
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(token: &str, clients: &[&str]) -> Entries {
        let clients = format!("{}\n", clients.join("\n"));
        Entries::from([
            ("token".to_owned(), ByteString(token.as_bytes().to_vec())),
            (CLIENTS.to_owned(), ByteString(clients.into_bytes())),
        ])
    }

    #[test]
    fn filled_secret_gains_the_peer_token_once() {
        let with_peer_token = |token: &str| {
            let mut all = entries(
                "old",
                &["ask token a b", &format!("sample token peers {token}")],
            );
            all.insert("peer-token".to_owned(), ByteString(token.into()));
            all
        };

        let joined = filled(entries("old", &["ask token a b"]), with_peer_token("first"));

        assert_eq!(
            filled(joined, with_peer_token("second")),
            with_peer_token("first")
        );
    }

    #[test]
    fn empty_secret_is_filled_with_the_initial_entries() {
        let seed = entries("new", &["administer token operators new"]);
        assert_eq!(filled(Entries::new(), seed.clone()), seed);
    }

    #[test]
    fn existing_secret_changes_only_the_service_accounts_from_helm_values() {
        let operators = "administer token operators old";
        let by_hand = "ask service-account team/by-hand";
        let revoked = "ask service-account team/revoked";
        let added = "write service-account team/added";
        let installed = entries("old", &[operators, CHART_COMMENT, revoked, by_hand]);
        let seed = entries("new", &["ask token metrics new", CHART_COMMENT, added]);

        let expected = entries("old", &[operators, by_hand, CHART_COMMENT, added]);
        assert_eq!(filled(installed, seed.clone()), expected);
        assert_eq!(filled(expected.clone(), seed), expected);
    }
}
