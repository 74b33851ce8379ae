//! Collects the validation errors of a configuration, so that all are reported at once.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// How many errors are listed; the rest are counted.
const MAX_LISTED: usize = 50;

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The configuration file, and the 1-based line where the parser knows it.
    File { path: PathBuf, line: Option<usize> },
    /// An environment variable, by its name.
    Environment(String),
    /// A `--set` on the command line, by its path as written.
    Override(String),
    /// Nothing was given: the value is a default, or a required one is absent.
    Default,
}

/// One error: where, what was seen, what would be right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationError {
    /// The setting, `section.key`; empty for the file as a whole.
    pub path: String,
    /// The wrong value. Must not be a secret, because it is printed.
    pub saw: String,
    /// The accepted values, or how to fix the error.
    pub want: String,
    pub origin: Option<Origin>,
}

/// A list of errors, so that a check can continue after the first. Never empty when returned as
/// an error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationErrors {
    list: Vec<ValidationError>,
}

impl ValidationErrors {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that the setting at `path` is `saw` but must be `want`.
    pub fn push(
        &mut self,
        path: impl Into<String>,
        saw: impl fmt::Display,
        want: impl fmt::Display,
    ) {
        self.list.push(ValidationError {
            path: path.into(),
            saw: saw.to_string(),
            want: want.to_string(),
            origin: None,
        });
    }

    /// Records each of these counts that is 0.
    pub fn at_least_one(&mut self, counts: &[(&str, usize)]) {
        for (key, _) in counts.iter().filter(|(_, count)| *count == 0) {
            self.push(*key, 0, "at least 1");
        }
    }

    /// Records each of these times that is 0.
    pub fn nonzero_durations(&mut self, times: &[(&str, Duration)]) {
        for (key, _) in times.iter().filter(|(_, time)| time.is_zero()) {
            self.push(*key, "0s", "more than 0s");
        }
    }

    /// Records each of these numbers that is not between 0 and 1.
    pub fn shares(&mut self, shares: &[(&str, f64)]) {
        for (key, share) in shares {
            if !(0.0..=1.0).contains(share) {
                self.push(*key, share, "a number from 0 to 1");
            }
        }
    }

    /// Runs `check` and prefixes the paths of its errors with `section`. An empty path stands for
    /// the section itself.
    pub fn below<T>(
        &mut self,
        section: impl fmt::Display,
        check: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let count_before = self.list.len();
        let checked = check(self);

        for ValidationError { path, .. } in &mut self.list[count_before..] {
            *path = match path.as_str() {
                "" => section.to_string(),
                key => format!("{section}.{key}"),
            };
        }
        checked
    }

    /// As [`Self::push`], for a value whose origin is known.
    pub fn push_from(&mut self, path: &str, saw: impl fmt::Display, want: &str, origin: Origin) {
        self.list.push(ValidationError {
            path: path.to_owned(),
            saw: saw.to_string(),
            want: want.to_owned(),
            origin: Some(origin),
        });
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    #[must_use]
    pub fn list(&self) -> &[ValidationError] {
        &self.list
    }

    /// Whether an error concerns the setting at `path`, or one below it.
    pub(super) fn has_any_at(&self, path: &str) -> bool {
        let mut rests = self
            .list
            .iter()
            .filter_map(|error| error.path.strip_prefix(path));
        rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    /// Fills in where the values came from.
    pub(super) fn locate(&mut self, origin_of: impl Fn(&str) -> Option<Origin>) {
        for error in &mut self.list {
            if error.origin.is_none() {
                error.origin = origin_of(&error.path);
            }
        }
    }

    /// # Errors
    /// All errors, if there are any.
    pub fn into_result(self) -> Result<(), Self> {
        if self.list.is_empty() {
            return Ok(());
        }
        Err(self.sorted())
    }

    /// Adds `causes`, each in the place of any error of its own path.
    pub(super) fn add_causes(&mut self, causes: Self) {
        let is_replaced =
            |error: &ValidationError| causes.list.iter().any(|cause| cause.path == error.path);
        self.list.retain(|error| !is_replaced(error));
        self.list.extend(causes.list);
    }

    /// Sorts by source: the file by line, then the environment, the command line and defaults.
    pub(super) fn sorted(mut self) -> Self {
        self.list.sort_by_key(|error| match &error.origin {
            Some(Origin::File { line, .. }) => (0, line.unwrap_or(0)),
            Some(Origin::Environment(_)) => (1, 0),
            Some(Origin::Override(_)) => (2, 0),
            Some(Origin::Default) | None => (3, 0),
        });
        self
    }
}

impl std::error::Error for ValidationErrors {}

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.list.len() {
            1 => f.write_str("1 mistake in the configuration")?,
            count => write!(f, "{count} mistakes in the configuration")?,
        }

        for error in self.list.iter().take(MAX_LISTED) {
            write!(f, "\n  {error}")?;
        }
        if self.list.len() > MAX_LISTED {
            write!(f, "\n  and {} more", self.list.len() - MAX_LISTED)?;
        }
        Ok(())
    }
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        write!(f, "saw {}, want {}", self.saw, self.want)?;
        match &self.origin {
            Some(origin) => write!(f, " ({origin})"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line: None } => write!(f, "{}", path.display()),
            Self::File {
                path,
                line: Some(line),
            } => write!(f, "{} line {line}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Override(path) => write!(f, "command line, {path}"),
            Self::Default => f.write_str("default"),
        }
    }
}
