//! Tells the monitor what a request's attempts say about engines and paths.
//!
//! A failure may be the request's own fault, so it is charged only when the attempts are over.

use std::sync::Arc;

use pool_monitor::{Attempt, Engine, Outcome, Path, PathFault};

use super::EnginePath;
use super::retry_policy::{AttemptHealthVerdict, KvSourceKind, blame};

#[derive(Default)]
pub(super) struct Suspects {
    engines: Vec<Attempt>,
    paths: Vec<(EnginePath, PathFault)>,
}

impl Suspects {
    pub(super) fn has_path_to(&self, engine: &Arc<Engine>) -> bool {
        self.paths.iter().any(|(path, _)| path.engine == *engine)
    }

    /// An engine that fails or stalls with the plain body too has not failed by its transfer.
    pub(super) fn excuse_transfers_to(&mut self, engine: &Arc<Engine>) {
        self.paths.retain(|(path, _)| path.engine != *engine);
    }

    /// `engine` is the part of `path` that has ended the attempt, and `attempt` is the request there.
    pub(super) fn note(
        &mut self,
        verdict: AttemptHealthVerdict,
        path: &EnginePath,
        engine: &Engine,
        attempt: Option<Attempt>,
    ) {
        if !matches!(
            verdict,
            AttemptHealthVerdict::Ended(Outcome::Unknown | Outcome::Busy)
        ) {
            engine.check_soon();
        }

        match (verdict, attempt) {
            (AttemptHealthVerdict::Ended(outcome), Some(mut attempt)) => attempt.end(outcome),
            (AttemptHealthVerdict::Suspect, Some(mut attempt)) => {
                attempt.stop_timing();
                self.engines.push(attempt);
            }
            (AttemptHealthVerdict::PathSuspect(fault), _) => self.paths.push((path.clone(), fault)),
            _ => {}
        }
    }

    /// `served_by` is `None` if the client gets no successful answer.
    pub(super) fn charge(mut self, served_by: Option<&EnginePath>, model: &str) {
        // The success comes first, because it shows a partner with which an engine works. Fetches and
        // peers are judged by the rest of the request's life.
        if let Some(path) = served_by
            && let Some((KvSourceKind::NeededPrefill | KvSourceKind::Prefill, prefill)) =
                &path.kv_source
        {
            Path::prefill(prefill, &path.engine).worked();
        }

        let is_served = served_by.is_some();
        let outcome = blame(is_served, self.engines.len() + self.paths.len());

        // A secondary model, such as an adapter, can fail everywhere while engines and pairs work.
        let may_be_models_fault = |engine: &Arc<Engine>| {
            !is_served && engine.peer().is_none() && engine.is_secondary_model(model)
        };

        for mut attempt in self.engines.drain(..) {
            if !may_be_models_fault(attempt.engine()) {
                attempt.end(outcome);
            }
        }

        for (path, fault) in self.paths.drain(..) {
            let is_explained =
                may_be_models_fault(&path.engine) || path.parts().any(|engine| engine.is_down());
            if !is_explained && let Some(path) = path.monitored(model) {
                path.failed(fault, outcome);
            }
        }
    }
}

impl Drop for Suspects {
    /// The client has left during a retry, perhaps because SGLang's failing pair has taken so long.
    fn drop(&mut self) {
        for (path, fault) in &self.paths {
            if let Some((KvSourceKind::NeededPrefill, prefill)) = &path.kv_source {
                Path::prefill(prefill, &path.engine).failed(*fault, Outcome::Abandoned);
            }
        }
    }
}

impl EnginePath {
    /// `None` for a single engine, which has only its own health.
    pub(super) fn monitored<'a>(&'a self, model: &'a str) -> Option<Path<'a>> {
        match &self.kv_source {
            Some((KvSourceKind::P2pSource, source)) => Some(Path::fetch(source, &self.engine)),
            Some((_, prefill)) => Some(Path::prefill(prefill, &self.engine)),
            None => Path::to_peer(&self.engine, model),
        }
    }
}
