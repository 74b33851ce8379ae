mod prediction;
pub(crate) mod priority;
pub(crate) mod record;
pub(crate) mod report;
pub(crate) mod transfers;
