//! The times for looking up the host names of engines and scorers.

use std::time::Duration;

/// How often a name is looked up again.
pub const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
