//! Step 4: chooses the engine at which a request costs least.
//!
//! `comparison.rs` turns engines into the candidates of `router/cost`, and its answer into an
//! [`Assignment`]. Each of the other files brings one thing into that comparison:
//!
//! | file | brings in |
//! |---|---|
//! | `ranks.rs` | a candidate for each data-parallel rank |
//! | `cached_prefix.rs` | the tokens that a candidate need not compute |
//! | `peers.rs` | the load and the delay of another cluster |
//! | `p2p.rs` | the tokens that a candidate could fetch from a P2P source |
//! | `prefill.rs` | a second comparison, among prefill engines |
//!
//! `new_context.rs` uses the same prefixes to find the requests that need room in the caches.

mod assignment;
mod cached_prefix;
mod comparison;
mod new_context;
mod p2p;
mod peers;
mod prefill;
mod ranks;

use std::sync::Arc;

pub(crate) use assignment::{Assignment, ComparedEndpoint};
use common_openai::{RESERVE, Refused, RefusedKind};
pub(crate) use p2p::shared_p2p_port;
use pool_load::Policy;
use pool_monitor::{Engine, Path};
use router_cost::{ConversationToAdmit, WaitLimit};

use self::comparison::Comparison;
use self::prefill::DisaggregatedPrefillRules;
use crate::admit::AdmittedRequest;
use crate::filter::EligibleEngines;
use crate::memory::PickerMemory;
use crate::prefix::ScoredPromptWithEngines;
use crate::{FetchSettings, P2pSource, PickerSettings};

pub(crate) struct Chooser {
    memory: Arc<PickerMemory>,
    policy: Policy,
    /// The number of endpoints in an assignment: the choice and its fallbacks.
    choices: usize,
    fetch: FetchSettings,
    prefill: DisaggregatedPrefillRules,
    /// The engines order their queues by priority.
    passes_priority: bool,
}

/// The engines of a request. It counts as in flight at them until this is dropped, because the very
/// next choice must see it.
pub(crate) struct Choice {
    /// The engine or peer that answers.
    pub(crate) decode: Assignment,
    /// With disaggregated prefill, the engine that computes the prompt.
    pub(crate) prefill: Option<Assignment>,
}

impl Chooser {
    pub(crate) fn new(settings: &PickerSettings, memory: &Arc<PickerMemory>) -> Self {
        Self {
            memory: Arc::clone(memory),
            policy: settings.policy,
            choices: settings.choices,
            fetch: settings.fetch.clone(),
            prefill: DisaggregatedPrefillRules::new(settings),
            passes_priority: settings.pass_priority,
        }
    }

    /// `Some` if the request would add a conversation to the caches of this cluster.
    pub(crate) fn new_context(
        &self,
        request: &AdmittedRequest<'_>,
        matched: &ScoredPromptWithEngines,
    ) -> Option<ConversationToAdmit> {
        // The prompt of a client's own KV transfer has been computed, and a reservation computes none.
        let adds_nothing = !request.parsed.is_scored()
            || request.has_kv_transfer
            || request.route.headers.prefers(RESERVE);
        if adds_nothing {
            return None;
        }

        let eligible = &matched.eligible;
        let own = eligible.decode.iter();
        let own = own.take_while(|engine| engine.peer().is_none());
        let engines: Vec<_> = own.chain(&eligible.prefill).collect();
        new_context::find(&self.memory, request, &matched.prompt, &engines)
    }

    /// Refuses a sheddable request if all engines are saturated, one that would wait beyond its objective, and
    /// one that needs a prefill engine if there is none.
    /// The preferences of llm-d's coordinator are answered as refusals too.
    pub(crate) fn choose(
        &self,
        request: &AdmittedRequest<'_>,
        matched: &ScoredPromptWithEngines,
    ) -> Result<Choice, Refused> {
        let eligible = &matched.eligible;
        let comparison = Comparison::new(self, request, matched);
        let priority = request.shedding_priority();

        if request.route.headers.prefers(RESERVE) {
            return Err(reserve(&comparison, eligible, priority));
        }

        let begin_attempt = |engine: &Arc<Engine>, missing_tokens| {
            let prompt = request.work(missing_tokens)?;
            if let Some(path) = Path::to_peer(engine, request.model()) {
                path.taken();
            }
            Some(engine.attempt(prompt))
        };
        let engines = self.prefill.with_usable_path(request, eligible);
        let limit = request.enforced_objective().map(|objective| WaitLimit {
            seconds: objective.time_left().as_secs_f64(),
            prefill_seconds: comparison.wait_at(&eligible.prefill),
            prefill_tokens_min: self.prefill.tokens_min_at(&engines),
            ..WaitLimit::default()
        });
        let mut decode = comparison.assign(&engines, priority, limit, begin_attempt)?;

        if eligible.is_large_pool
            && let Some(adapter) = eligible.adapter
        {
            self.memory.adapter_users.add(adapter, decode.engine().id);
        }

        let prefill = self
            .prefill
            .assign(&comparison, request, eligible, &mut decode)?;
        if let Some(source) = &decode.source {
            let source = Arc::clone(&source.engine);
            decode.keep_fallbacks_for(&source);
        }
        Ok(Choice { decode, prefill })
    }
}

impl Choice {
    /// The engine that computes the prompt.
    pub(crate) fn computing(&self) -> &Assignment {
        self.prefill.as_ref().unwrap_or(&self.decode)
    }

    /// The P2P source of the engine that computes the prompt.
    pub(crate) fn source(&self) -> Option<&P2pSource> {
        self.computing().source.as_ref()
    }

    pub(crate) fn take_source(&mut self) -> Option<P2pSource> {
        let computing = self.prefill.as_mut().unwrap_or(&mut self.decode);
        computing.source.take()
    }
}

/// Tells llm-d's coordinator which endpoint would compute the prompt. It sends the request itself.
fn reserve(comparison: &Comparison<'_>, eligible: &EligibleEngines, priority: i32) -> Refused {
    let engines = if eligible.prefill.is_empty() {
        &eligible.decode
    } else {
        &eligible.prefill
    };

    match comparison.assign(engines, priority, None, |_, _| None) {
        Ok(assignment) => {
            let address = assignment.engine().id.address;
            Refused::new(RefusedKind::Reserved, address.to_string())
        }
        Err(refused) => refused,
    }
}
