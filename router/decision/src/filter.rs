pub(crate) mod eligible;
pub(crate) mod eligible_sets;
pub(crate) mod peers;
pub(crate) mod room;
pub(crate) mod shortlist;
