//! Files with one endpoint on each line. Their endpoints are added and removed as by an operator.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common_server::config::{MAX_FILE_BYTES, entries, host_port, read_text};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};

use crate::{Discovery, PoolControl, UnresolvedEndpoint};

const READ_INTERVAL: Duration = Duration::from_millis(500);

/// The endpoints of such files, as they were typed.
#[derive(Debug)]
pub struct EndpointLists {
    paths: Vec<PathBuf>,
    listed: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ListError(String);

impl EndpointLists {
    /// Reads those of `paths` that begin with an endpoint. Returns the others too: the manifests.
    pub fn among(paths: &[PathBuf]) -> Result<(Self, Vec<PathBuf>), ListError> {
        let (paths, others): (Vec<_>, _) = paths.iter().cloned().partition(|path| is_list(path));
        let listed = read(&paths)?;
        Ok((Self { paths, listed }, others))
    }

    pub fn endpoints(&self) -> impl Iterator<Item = UnresolvedEndpoint> {
        self.listed.iter().filter_map(|text| text.parse().ok())
    }

    fn urls(&self) -> BTreeSet<String> {
        self.endpoints()
            .map(|endpoint| endpoint.url().to_string())
            .collect()
    }

    /// Applies the files' changes for as long as `pool` exists.
    pub fn follow(self, control: PoolControl, pool: &mut Discovery) {
        if !self.paths.is_empty() {
            control.shared.state().in_lists = self.urls();
            pool.tasks.spawn(self.run(control));
        }
    }

    async fn run(mut self, control: PoolControl) {
        let findings = FindingReporter::default();
        let mut last = None;
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let paths = self.paths.clone();
            let content = tokio::task::spawn_blocking(move || read(&paths)).await.ok();

            // A change counts when two reads agree, so that a half-written file is not used.
            if content != last {
                last = content;
                continue;
            }

            let problems = match content {
                Some(Ok(listed)) => self.apply(listed, &control).await,
                Some(Err(error)) => vec![error.0],
                None => continue,
            };
            findings.set(Vec::from_iter(diagnose(&problems)));
        }
    }

    /// Returns the errors of endpoints that could not be added. The next read tries them again.
    async fn apply(&mut self, mut listed: BTreeSet<String>, control: &PoolControl) -> Vec<String> {
        if listed == self.listed {
            return Vec::new();
        }

        let url = |text: &String| Some(text.parse::<UnresolvedEndpoint>().ok()?.url().to_string());
        let staying: BTreeSet<_> = self.listed.intersection(&listed).filter_map(url).collect();
        for gone in self.listed.difference(&listed).filter_map(url) {
            let is_configured = control.shared.state().configured.contains_key(&gone);
            if !staying.contains(&gone) && !is_configured {
                // An operator may have removed it already.
                control.remove(&gone).ok();
            }
        }

        let mut errors = Vec::new();
        for new in &listed - &self.listed {
            if let Err(error) = control.add(&new).await {
                errors.push(error.to_string());
                listed.remove(&new);
            }
        }
        self.listed = listed;
        control.shared.state().in_lists = self.urls();
        errors
    }
}

fn diagnose(problems: &[String]) -> Option<Finding> {
    if problems.is_empty() {
        return None;
    }
    Some(Finding {
        level: Level::Error,
        kind: FindingKind::InvalidEndpointList,
        subject: "epp.manifests".to_owned(),
        seen: problems.join("; "),
        expected: "an endpoint on each line".to_owned(),
        fix: "fix the file; it is reloaded automatically".to_owned(),
    })
}

fn is_list(path: &Path) -> bool {
    if !path.is_file() {
        return false;
    }
    let Ok(text) = read_text(path, MAX_FILE_BYTES) else {
        return false;
    };

    let first = typed(&text).next();
    let has_fields = entries(&text).any(|(_, line)| line.contains(": ") || line.contains('{'));
    first.is_some_and(|(_, word)| {
        // Every manifest has fields. Without any, the word is a mistyped endpoint.
        word.parse::<UnresolvedEndpoint>().is_ok()
            || (!has_fields && word.contains(char::is_alphanumeric))
    })
}

/// Each endpoint with the number of its line. As in a YAML list, a line may begin with a dash, and
/// an endpoint may be quoted.
fn typed(text: &str) -> impl Iterator<Item = (usize, &str)> {
    entries(text).flat_map(|(number, line)| {
        let endpoints = host_port::split(line.trim_start_matches("- "));
        endpoints
            .into_iter()
            .map(move |endpoint| (number, unquoted(endpoint)))
    })
}

fn unquoted(text: &str) -> &str {
    let between = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    between('"').or_else(|| between('\'')).unwrap_or(text)
}

fn read(paths: &[PathBuf]) -> Result<BTreeSet<String>, ListError> {
    let mut listed = BTreeSet::new();
    for path in paths {
        let wrong = |reason: String| ListError(format!("{}: {reason}", path.display()));
        let text = read_text(path, MAX_FILE_BYTES).map_err(|error| wrong(error.to_string()))?;
        if text.is_empty() {
            return Err(wrong(
                "empty; a list without endpoints needs a comment".to_owned(),
            ));
        }

        for (number, endpoint) in typed(&text) {
            let parsed = endpoint.parse::<UnresolvedEndpoint>();
            parsed.map_err(|error| wrong(format!("line {number}: {error}")))?;
            listed.insert(endpoint.to_owned());
        }
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn among(text: &str) -> Result<(EndpointLists, Vec<PathBuf>), ListError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        EndpointLists::among(&[file.path().to_owned()])
    }

    #[test]
    fn endpoints_may_be_quoted() {
        let (lists, _) = among("\"10.0.0.1:80\"\n- 'http://b:80'\n").unwrap();
        assert_eq!(Vec::from_iter(lists.listed), ["10.0.0.1:80", "http://b:80"]);
    }

    #[test]
    fn a_mistyped_first_endpoint_does_not_make_a_manifest() {
        for text in [
            "127.0.0.1\n",
            "engine-1\nengine-2:80\n",
            "- a:99999\n",
            "\"a:80\n",
        ] {
            let error = among(text).unwrap_err().to_string();
            assert!(
                error.contains("line 1") && error.contains("host:port"),
                "{error}"
            );
        }

        for text in ["kind: Pod\n", "---\n", "# none\n", "{\"kind\":\"Pod\"}"] {
            assert_eq!(among(text).unwrap().1.len(), 1, "{text}");
        }
    }
}
