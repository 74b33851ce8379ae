//! Passes a request's priority on to the engine, in the engine's own sense.

use common_engine::EngineKind;
use router_monitor::Engine;

use router_openai::ApiPath;

/// The headers of all kinds, because a retry may reach another kind. They replace a client's own.
pub(crate) fn headers(priority: i32) -> impl Iterator<Item = (&'static str, String)> {
    let senses = EngineKind::KNOWN
        .into_iter()
        .filter_map(|kind| kind.traits().priority.as_ref());
    senses.map(move |sense| {
        (
            sense.header,
            (sense.earlier * i64::from(priority)).to_string(),
        )
    })
}

/// The value of the body's field `priority`; `None` if the header is enough, or the engine has no
/// priorities.
pub(crate) fn field(priority: i32, engine: &Engine, path: ApiPath) -> Option<i64> {
    let sense = engine.kind()?.traits().priority.as_ref()?;
    let is_needed = !sense.generation_reads_header || path == ApiPath::Named;
    is_needed.then(|| sense.earlier * i64::from(priority))
}
