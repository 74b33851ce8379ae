//! Follows the configuration file of a running process.
//!
//! A changed file is checked as a whole, with the variables and flags of the start. If it has an error,
//! nothing changes. Otherwise the roles get the settings that can be reloaded, and a finding names the others.

mod rules;
#[cfg(test)]
mod tests;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use common_server::config::{MAX_FILE_BYTES, Sources, entries, from_home, read_text};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use common_server::reload::{RELOAD_INTERVAL, ReloadTimer, ReloadTrigger};
use futures::future::BoxFuture;
use pool_discovery::PoolView;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::rules::{SettingsConsumer, differences};
use crate::models::is_directory;
use crate::{Config, ConfigArgs, Role, add_policy_model, load, models_settings};

/// Without SIGHUP, a change counts when the file has stayed the same for so long.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The further wait for a file that has only lost its last lines, as it does while it is written again.
const SHORTENED_TIME: Duration = Duration::from_secs(5);

/// The file's text, or why it cannot be read.
type FileText = Result<String, String>;

pub struct ConfigFile {
    path: PathBuf,
    args: ConfigArgs,
    flags: Vec<(String, String)>,
    role: Role,
    /// The last text without errors.
    accepted: String,
    /// The inode that had this text.
    inode: Option<u64>,
    shortened: Option<TruncatedFile>,
    /// What the file said at the start, without variables and flags.
    written: Option<Config>,
}

/// The file has only the first `bytes` of the accepted text.
struct TruncatedFile {
    bytes: usize,
    since: Instant,
}

struct Reloader {
    file: ConfigFile,
    started: Config,
    running: Config,
    policy: Option<Arc<PoolView>>,
    roles: watch::Sender<Arc<Config>>,
    /// Why the file is refused.
    refusal: Option<String>,
    refusal_finding: FindingReporter,
    unapplied_findings: FindingReporter,
}

impl ConfigFile {
    /// Call this before [`load`], so that no change is missed. `None` without a file that can be read twice,
    /// which a pipe cannot.
    pub fn open(args: &ConfigArgs, flags: &[(String, String)], role: Role) -> Option<Self> {
        let path = args
            .config
            .as_deref()
            .map(from_home)
            .filter(|path| path.is_file())?;
        Some(Self {
            accepted: read(&path).ok()?,
            inode: inode(&path),
            shortened: None,
            written: without_overrides(&path),
            path,
            args: args.clone(),
            flags: flags.to_vec(),
            role,
        })
    }

    /// Sends the settings in effect to `roles` after each change. They include the model of the traffic policy
    /// in `policy`.
    pub fn follow(
        self,
        started: &Config,
        policy: Option<Arc<PoolView>>,
        roles: watch::Sender<Arc<Config>>,
    ) -> BoxFuture<'static, ()> {
        let reloader = Box::new(Reloader {
            file: self,
            started: started.clone(),
            running: started.clone(),
            policy,
            roles,
            refusal: None,
            refusal_finding: FindingReporter::default(),
            unapplied_findings: FindingReporter::default(),
        });
        Box::pin(reloader.run(ReloadTimer::new(RELOAD_INTERVAL)))
    }

    async fn text(&self) -> FileText {
        let path = self.path.clone();
        let text = spawn_blocking(move || read(&path)).await;
        text.map_err(|error| error.to_string())?
    }

    /// A file that is cut short is often valid YAML.
    fn check_complete(&mut self, text: &str, trigger: ReloadTrigger) -> Result<()> {
        let shortened = self.shortened.take();

        let has_settings = |text: &str| entries(text).any(|(_, line)| line != "---");
        ensure!(
            has_settings(text) || !has_settings(&self.accepted),
            "the file has no setting, so it may be half-written; `{{}}` stands for all defaults"
        );

        // A file that was moved into place is complete, and SIGHUP says that its writer has finished.
        if inode(&self.path) != self.inode || trigger != ReloadTrigger::Interval {
            return Ok(());
        }

        let ends_line = |text: &str| text.trim_end_matches(' ').ends_with('\n');
        ensure!(
            ends_line(text) || text.ends_with('}') || !ends_line(&self.accepted),
            "the file may be half-written; if it is complete, end it with a line break, or send SIGHUP"
        );

        let is_shortened = text.len() < self.accepted.len() && self.accepted.starts_with(text);
        if is_shortened {
            let bytes = text.len();
            let since = match shortened {
                Some(earlier) if earlier.bytes == bytes => earlier.since,
                _ => Instant::now(),
            };
            self.shortened = Some(TruncatedFile { bytes, since });
            ensure!(
                since.elapsed() >= SHORTENED_TIME,
                "the file has lost its end, so it may be half-written; it counts if it stays so"
            );
        }
        Ok(())
    }
}

impl Reloader {
    async fn run(mut self: Box<Self>, mut timer: ReloadTimer) {
        loop {
            let trigger = timer.due().await;
            let text = self.file.text().await;

            if trigger == ReloadTrigger::Interval {
                // A refused file is tried again, because a file that it names may appear.
                if text.as_ref() == Ok(&self.file.accepted) && self.refusal.is_none() {
                    self.file.inode = inode(&self.file.path);
                    continue;
                }
                sleep(SETTLE_TIME).await;
            }

            let reloading = spawn_blocking(move || {
                self.reload(text, trigger);
                self
            });
            let Ok(reloader) = reloading.await else {
                return;
            };
            self = reloader;
        }
    }

    /// Blocks. Does nothing if the file has changed again since `text` was read.
    fn reload(&mut self, text: FileText, trigger: ReloadTrigger) {
        let file = &self.file;
        if read(&file.path) != text {
            return;
        }
        let edited = load(&file.args, file.flags.clone(), Some(file.role));
        if read(&file.path) != text {
            return;
        }

        let text = text.map_err(|reason| anyhow!(reason));
        let applied = text.and_then(|text| {
            self.file.check_complete(&text, trigger)?;
            self.apply(edited?)?;
            Ok(text)
        });
        match applied {
            Ok(text) => {
                self.file.accepted = text;
                self.file.inode = inode(&self.file.path);
                self.file.shortened = None;
                self.refusal = None;
                self.refusal_finding.clear();
            }
            Err(error) => self.refuse(format!("{error:#}").replace("\n  ", "; ")),
        }
    }

    fn apply(&mut self, edited: Config) -> Result<()> {
        let readers = SettingsConsumer::all_of(self.file.role, &self.started);
        let mut running = self.running.clone();
        rules::take_reloadable(&mut running, &edited, &self.started, readers);
        running.warnings.clone_from(&edited.warnings);

        let mut for_roles = running.clone();
        if let Some(policy) = &self.policy {
            add_policy_model(&mut for_roles.models, policy).context(
                "the traffic policy counts as it was at the start; restart if it has changed",
            )?;
        }
        if readers.contains(&SettingsConsumer::Scorer) {
            self.check_model_files(&running)?;
        }

        self.roles.send_replace(Arc::new(for_roles));
        self.report_unapplied(
            &rules::needing_restart(&running, &edited, readers),
            &self.overridden(&edited),
        );
        let changed = differences(&self.running, &running).join(", ");
        if changed.is_empty() {
            tracing::info!("configuration reloaded; no setting of this process has changed");
        } else {
            tracing::info!(changed, "configuration reloaded");
        }

        self.running = running;
        Ok(())
    }

    /// A mistyped path must not replace a tokenizer that works.
    fn check_model_files(&self, config: &Config) -> Result<()> {
        models_settings(config)?;

        for model in &config.models {
            let is_known = self
                .running
                .models
                .iter()
                .any(|known| known.source == model.source);
            if let Some(source) = &model.source
                && !is_known
                && is_directory(source)
            {
                let name = &model.name;
                ensure!(
                    from_home(Path::new(source)).is_dir(),
                    "models {name}: the source {source} is no directory"
                );
            }
        }
        Ok(())
    }

    fn refuse(&mut self, reason: String) {
        if self.refusal.as_ref() == Some(&reason) {
            return;
        }

        // Only a new finding is logged.
        self.refusal_finding = FindingReporter::default();
        self.refusal_finding.set(vec![Finding {
            level: Level::Error,
            kind: FindingKind::InvalidConfiguration,
            subject: format!("configuration {}", self.file.path.display()),
            seen: reason.clone(),
            expected: "a complete file without mistakes".to_owned(),
            fix: "fix the file before the process restarts; it is reloaded automatically. Until \
                     then the previous settings stay in effect"
                .to_owned(),
        }]);
        self.refusal = Some(reason);
    }

    /// The findings omit the values, because a URL may have a password.
    fn report_unapplied(&self, needing_restart: &[String], overridden: &[String]) {
        let path = self.file.path.display();
        let finding = |setting: &str, reason: &str, remedy: &str| Finding {
            level: Level::Warning,
            kind: FindingKind::SettingNotApplied,
            subject: format!("setting {setting}"),
            seen: format!("it has changed in {path}, but {reason}"),
            expected: "the same value in the file and in the process".to_owned(),
            fix: format!("{remedy}, or undo the change"),
        };

        let mut findings = Vec::new();
        for setting in needing_restart {
            findings.push(finding(
                setting,
                "this change needs a restart",
                "restart the process",
            ));
        }
        for setting in overridden {
            findings.push(finding(
                setting,
                "a flag or a variable overrides it",
                "restart the process without that",
            ));
        }
        self.unapplied_findings.set(findings);
    }

    /// The settings that have changed in the file, and whose values come from flags or variables.
    fn overridden(&self, edited: &Config) -> Vec<String> {
        let Some(before) = &self.file.written else {
            return Vec::new();
        };
        let Some(after) = without_overrides(&self.file.path) else {
            return Vec::new();
        };

        let effective = differences(&self.started, edited);
        let unlike_file = differences(&after, edited);

        let mut settings = differences(before, &after);
        settings.retain(|setting| unlike_file.contains(setting) && !effective.contains(setting));
        settings
    }
}

fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

fn read(path: &Path) -> FileText {
    read_text(path, MAX_FILE_BYTES).map_err(|error| error.to_string())
}

fn without_overrides(path: &Path) -> Option<Config> {
    Sources::new(Some(path), Vec::new())
        .load(|_: &Config, _| {})
        .ok()
}
