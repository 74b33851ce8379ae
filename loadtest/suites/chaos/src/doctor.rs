//! Runs `kvatlas doctor` as an engineer on call would.

use std::fmt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_testbed::Port;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use crate::cluster::{Cluster, Scorer};

const ANSWER_LIMIT: Duration = Duration::from_secs(30);

pub(crate) struct Doctor<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) scorer: &'a Scorer,
}

pub(crate) struct Finding {
    pub(crate) level: String,
    pub(crate) kind: String,
    pub(crate) subject: String,
    pub(crate) seen: String,
}

impl Doctor<'_> {
    /// In the order of the text, but not merged.
    pub(crate) async fn findings(&self) -> Result<Vec<Finding>> {
        let (json, _) = self.run(&["--json"]).await?;
        let findings: Vec<Value> =
            serde_json::from_str(&json).with_context(|| format!("doctor prints {json}"))?;
        findings.iter().map(Finding::from_json).collect()
    }

    /// All that a terminal would show.
    pub(crate) async fn text(&self) -> Result<String> {
        let (printed, notes) = self.run(&[]).await?;
        Ok(printed + &notes)
    }

    /// Returns the standard output and the standard error.
    async fn run(&self, arguments: &[&str]) -> Result<(String, String)> {
        let mut command = Command::new(&self.cluster.settings.kvatlas);
        command
            .args([
                "doctor",
                "--http",
                &self.scorer.member.server.url(Port::Http),
            ])
            .args(["--server", &self.scorer.member.server.url(Port::Grpc)])
            .arg("--token-file")
            .arg(self.cluster.token_file())
            .args(arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);

        let output = timeout(ANSWER_LIMIT, command.output()).await;
        let output = output.context("doctor hangs")?.context("run doctor")?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let notes = String::from_utf8_lossy(&output.stderr).into_owned();

        // Status 1 means that there are findings.
        ensure!(
            matches!(output.status.code(), Some(0 | 1)),
            "doctor ends with {}: {notes}",
            output.status
        );
        Ok((printed, notes))
    }
}

impl Finding {
    fn from_json(json: &Value) -> Result<Self> {
        let field = |name: &str| {
            let text = json[name].as_str().map(str::to_owned);
            text.with_context(|| format!("a finding has no {name}: {json}"))
        };

        Ok(Self {
            level: field("level")?,
            kind: field("kind")?,
            subject: field("subject")?,
            seen: field("seen")?,
        })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            level,
            kind,
            subject,
            seen,
        } = self;
        write!(f, "{level} {kind}, {subject}: {seen}")
    }
}
