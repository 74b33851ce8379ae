pub(crate) mod drains;
pub(crate) mod held;
pub(crate) mod pick;
pub(crate) mod prefill;
pub(crate) mod ranks;
pub(crate) mod sources;
