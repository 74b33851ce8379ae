//! Keeps the limits on clients within the process's limit on open files.
//!
//! A process without a free file descriptor answers no probe, and takes every engine for dead.

use rustix::process::{Resource, getrlimit};

/// This part of the files is kept for probes, stores and scorers. It is less than a tenth, so a
/// process whose clients use the rest has a finding.
const RESERVED_PART: usize = 16;
const RESERVED_MIN: usize = 32;

/// The configured value of a setting, or as many clients as have `files_each`.
pub(super) fn fit(setting: &str, configured: usize, files_each: usize) -> usize {
    let Some(files) = getrlimit(Resource::Nofile).current else {
        return configured;
    };

    let files = usize::try_from(files).unwrap_or(usize::MAX);
    let reserved = (files / RESERVED_PART).max(RESERVED_MIN);
    let fitting = (files.saturating_sub(reserved) / files_each).max(1);
    if fitting < configured {
        tracing::info!(
            "{setting} is {fitting} instead of {configured}, because the process may open only \
             {files} files; raise `ulimit -Hn` for more"
        );
    }
    fitting.min(configured)
}
