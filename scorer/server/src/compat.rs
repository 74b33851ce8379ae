//! Code that is needed only to work with older releases. Each module names its release.

mod older_pickers;
mod readings;

pub(crate) use older_pickers::OlderPickerSeenFlag;
pub(crate) use readings::ReadingRelay;
