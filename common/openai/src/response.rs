//! What an engine answers. Responses are read while they stream through, in bounded memory.

pub(crate) mod end;
pub(crate) mod first_events;
pub(crate) mod halves;
mod last_events;
pub(crate) mod model_name;
pub(crate) mod object_ids;
pub(crate) mod sse;
pub(crate) mod tap;
pub(crate) mod usage;

/// The body of a real engine's answer.
#[cfg(test)]
fn recorded(engine: &str, name: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    std::fs::read_to_string(format!("{root}/../../testdata/{engine}/answers/{name}")).unwrap()
}
