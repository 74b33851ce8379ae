//! What the client, the links and the engines saw of one request. Nothing here comes from the router.

use std::fmt;
use std::time::Duration;

use crate::client::{ClientRequest, ClientResult};
use crate::fleet::EngineSpec;

pub(crate) struct Trace {
    pub(crate) request: ClientRequest,
    pub(crate) crossings: Vec<Crossing>,
    pub(crate) visits: Vec<Visit>,
    pub(crate) result: ClientResult,
    pub(crate) ended_at: Duration,
    /// For people. No invariant reads it.
    pub(crate) log: Vec<(Duration, String)>,
}

/// The request was sent to a peer.
pub(crate) struct Crossing {
    pub(crate) cluster: usize,
    pub(crate) link: usize,
    pub(crate) is_answered: bool,
}

/// The request was sent to an engine.
#[derive(Clone, Copy)]
pub(crate) struct Visit {
    pub(crate) engine: EngineSpec,
    pub(crate) arrived_at: Duration,
    /// The position of the crossing that led here.
    pub(crate) crossing: Option<usize>,
    /// The prefill engine or P2P source from which the engine is to read.
    pub(crate) kv_source: Option<usize>,
    /// SGLang's bootstrap room, or the block of vLLM's KV transfer.
    pub(crate) transfer: Option<u64>,
    /// SGLang still had a request with this `rid`.
    pub(crate) is_duplicate: bool,
}

impl Trace {
    pub(crate) fn new(request: ClientRequest) -> Self {
        Self {
            request,
            crossings: Vec::new(),
            visits: Vec::new(),
            result: ClientResult::Hangs,
            ended_at: Duration::MAX,
            log: Vec::new(),
        }
    }

    /// With `None`, the visits in the home cluster.
    pub(crate) fn visits_by(&self, crossing: Option<usize>) -> impl Iterator<Item = &Visit> {
        self.visits
            .iter()
            .filter(move |visit| visit.crossing == crossing)
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "    {:?}", self.request)?;
        for (time, text) in &self.log {
            writeln!(f, "    {:8.3} {text}", time.as_secs_f64())?;
        }
        Ok(())
    }
}
