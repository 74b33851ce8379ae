//! Describes the errors of the crate `kube` without the secrets of a kubeconfig.
//!
//! kube 5.0 quotes a credential plugin's arguments, variables and output, and the lines around a
//! mistake in the file.

use std::error::Error;

use common_server::diagnosis::with_causes;
use kube::client::AuthError;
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
    use serde_json::json;

    use super::*;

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
            let file = json!({
                "current-context": "c",
                "clusters": [{"name": "c", "cluster": {"server": "http://127.0.0.1:1"}}],
                "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
                "users": [{"name": "u", "user": {"exec": plugin}}],
            });
            let file = Kubeconfig::from_yaml(&file.to_string()).unwrap();
            let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;

            assert_redacted(&Client::try_from(config.unwrap()).err().unwrap(), expected);
        }
    }
}
