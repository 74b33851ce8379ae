//! Describes the errors of the crate `kube` without the secrets of a kubeconfig.
//!
//! kube 5.0 quotes a credential plugin's arguments, variables and output, a malformed key, and the
//! lines around a mistake in the file.

use std::error::Error;

use common_server::finding::with_causes;
use kube::client::{AuthError, RustlsTlsError};
use kube::config::KubeconfigError;

/// The error and its causes.
pub(super) fn describe(error: &(dyn Error + 'static)) -> String {
    causes(error)
        .find_map(redacted)
        .unwrap_or_else(|| with_causes(error))
}

/// Only the last cause, which is the most specific one.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let last = || causes(error).last().unwrap_or(error).to_string();
    causes(error).find_map(redacted).unwrap_or_else(last)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// `None` if the error's own text is safe.
fn redacted(error: &(dyn Error + 'static)) -> Option<String> {
    if let Some(KubeconfigError::Parse(mistake)) = error.downcast_ref() {
        let line = mistake
            .location()
            .map(|location| format!(" in line {}", location.line()));
        let line = line.unwrap_or_default();
        return Some(format!(
            "the kubeconfig is malformed{line}; check it with kubectl config view"
        ));
    }

    if let Some(RustlsTlsError::InvalidIdentityPem(_)) = error.downcast_ref() {
        return Some(
            "the kubeconfig's client certificate or key is not in PEM form; check its line breaks"
                .to_owned(),
        );
    }
    if let Some(unreadable @ KubeconfigError::LoadClientKey(_)) = error.downcast_ref() {
        return Some(format!(
            "the kubeconfig's key cannot be read ({}); client-key takes a path, and client-key-data takes base64",
            causes(unreadable).last()?
        ));
    }

    match error.downcast_ref()? {
        AuthError::AuthExecRun { out, .. } => Some(format!(
            "the kubeconfig's credential plugin has failed ({}): {:?}",
            out.status,
            String::from_utf8_lossy(&out.stderr).trim()
        )),
        AuthError::AuthExecParse(_) | AuthError::AuthExec(_) => Some(
            "the kubeconfig's credential plugin gives no credentials; try it with kubectl"
                .to_owned(),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use kube::config::{KubeConfigOptions, Kubeconfig};
    use kube::{Client, Config};
    use serde_json::{Value, json};

    use super::*;
    use crate::kubernetes::client;

    const SECRET: &str = "made-up-secret";

    fn assert_redacted(error: &(dyn Error + 'static), expected: &str) {
        for text in [describe(error), root_cause(error)] {
            assert!(text.contains(expected) && !text.contains(SECRET), "{text}");
        }
    }

    #[test]
    fn malformed_kubeconfig_is_described_without_its_token() {
        let file = format!("users:\n- name: u\n  user: {{token: {SECRET}, exec: [\n");

        assert_redacted(
            &Kubeconfig::from_yaml(&file).unwrap_err(),
            "malformed in line",
        );
    }

    #[tokio::test]
    async fn failing_credential_plugin_is_described_without_its_variables_or_output() {
        for (script, expected) in [
            ("echo login expired >&2; exit 1", "login expired"),
            ("echo \"{status: [$KEY\"", "gives no credentials"),
        ] {
            let plugin = json!({"command": "sh", "args": ["-c", script], "interactiveMode": "Never",
                "env": [{"name": "KEY", "value": SECRET}]});

            assert_redacted(
                &Client::try_from(config_of(json!({"exec": plugin})).await)
                    .err()
                    .unwrap(),
                expected,
            );
        }
    }

    #[tokio::test]
    async fn misplaced_or_malformed_credentials_are_described_without_their_contents() {
        // The first line of a key, with a space for its line break.
        let one_line = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tIEFBQUEK";
        for (user, expected) in [
            (
                json!({"client-certificate-data": one_line, "client-key-data": one_line}),
                "line breaks",
            ),
            (
                json!({"client-certificate-data": one_line, "client-key": SECRET}),
                "takes a path",
            ),
            (
                json!({"token": format!("{SECRET}\nmore")}),
                "control character",
            ),
        ] {
            let error = client(Some(config_of(user).await)).await.err().unwrap();
            assert_redacted(&error, expected);
        }

        let with_line_end = config_of(json!({"token": "token\n"})).await;
        assert!(client(Some(with_line_end)).await.is_ok());
    }

    async fn config_of(user: Value) -> Config {
        let file = json!({
            "current-context": "c",
            "clusters": [{"name": "c", "cluster": {"server": "http://127.0.0.1:1"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "users": [{"name": "u", "user": user}],
        });
        let file = Kubeconfig::from_yaml(&file.to_string()).unwrap();
        Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
            .await
            .unwrap()
    }
}
