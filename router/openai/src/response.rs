//! What an engine answers. Responses are read while they stream through, in bounded memory.

pub(crate) mod model_name;
pub(crate) mod sse;
pub(crate) mod usage;
