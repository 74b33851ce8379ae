pub(crate) mod ask;
pub(crate) mod candidates;
pub(crate) mod holdings;
pub(crate) mod scored;
