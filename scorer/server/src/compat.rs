//! What only older releases need. Each module says which.

mod older_pickers;
mod readings;
mod token_cache;

pub(crate) use older_pickers::OlderPickers;
pub(crate) use readings::ReadingRelay;
pub(crate) use token_cache::{TOKEN_CACHE_COUNTERS, TOKEN_CACHE_GAUGES, TOKEN_CACHE_HELP};
