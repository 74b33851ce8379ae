pub(crate) mod in_flight;
pub(crate) mod memory;
pub(crate) mod saved_prompts;
