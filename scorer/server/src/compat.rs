//! What only older releases need. Each module says which.

mod older_pickers;
mod readings;

pub(crate) use older_pickers::OlderPickers;
pub(crate) use readings::ReadingRelay;
