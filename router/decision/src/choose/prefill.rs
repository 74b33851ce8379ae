//! Disaggregated prefill: whether another engine computes a request's prompt, and which.

use std::borrow::Cow;
use std::sync::Arc;

use common_engine::EngineKind;
use common_openai::{Refused, RefusedKind};
use pool_monitor::{Engine, Path};

use super::Assignment;
use super::comparison::Comparison;
use crate::admit::AdmittedRequest;
use crate::filter::{EligibleEngines, keep_best};
use crate::lifecycle::{is_sglang, prefill_attempt};
use crate::{PickerSettings, can_transfer, needs_prefill, no_prefill};

/// The preference by which llm-d's coordinator wants a request served only from the cache.
const IF_AVAILABLE: &str = "if-available";

/// The prefill engine is never the reason for which a request is shed.
const PRIORITY: i32 = 0;

pub(super) struct DisaggregatedPrefillRules {
    /// The least number of missing tokens that is worth a KV transfer.
    tokens_min: u32,
    always: bool,
    /// With a threshold of 0, something else may choose the prefill engines.
    is_turned_off: bool,
    /// The front end sends the request to both engines itself. Otherwise it names the prefill engine in
    /// a header, and a sidecar of the decode engine does the rest.
    transfers_kv: bool,
}

impl DisaggregatedPrefillRules {
    pub(super) fn new(settings: &PickerSettings) -> Self {
        Self {
            tokens_min: settings.prefill_tokens_min(),
            always: settings.always_prefill,
            is_turned_off: settings.prefill_threshold == 0,
            transfers_kv: settings.transfers_kv,
        }
    }

    /// The fewest missing tokens that these decode engines leave to a prefill engine.
    pub(super) fn tokens_min_at(&self, decode: &[Arc<Engine>]) -> u32 {
        if decode.first().is_some_and(|engine| needs_prefill(engine)) {
            0
        } else {
            self.tokens_min
        }
    }

    /// The eligible engines, without those that need a prefill engine and have no usable path from one. If
    /// that leaves none, all of them.
    pub(super) fn with_usable_path<'e>(
        &self,
        request: &AdmittedRequest<'_>,
        eligible: &'e EligibleEngines,
    ) -> Cow<'e, [Arc<Engine>]> {
        let all = Cow::Borrowed(&eligible.decode[..]);
        if !self.transfers_kv || !request.parsed.is_scored() {
            return all;
        }

        let has_usable_path = |decode: &&Arc<Engine>| {
            let is_partner = |prefill: &Arc<Engine>| {
                can_transfer(prefill, decode) && Path::prefill(prefill, decode).is_usable()
            };
            !needs_prefill(decode) || eligible.prefill.iter().any(is_partner)
        };
        let usable = Vec::from_iter(all.iter().filter(has_usable_path).cloned());
        if usable.is_empty() {
            all
        } else {
            usable.into()
        }
    }

    /// `None` if the decode engine computes the prompt itself. Otherwise `decode` is relieved of it.
    pub(super) fn assign(
        &self,
        comparison: &Comparison<'_>,
        request: &AdmittedRequest<'_>,
        eligible: &EligibleEngines,
        decode: &mut Assignment,
    ) -> Result<Option<Assignment>, Refused> {
        if !self.is_wanted(request, eligible, decode) {
            return Ok(None);
        }
        if request.route.headers.prefers(IF_AVAILABLE) {
            let message = format!("the endpoint lacks {} tokens", decode.missing_tokens);
            return Err(Refused::new(RefusedKind::NotCached, message));
        }

        let is_needed = (self.transfers_kv || self.always) && needs_prefill(decode.engine());
        let mut engines = self.partners_of(decode.engine(), &eligible.prefill);
        engines.retain(|engine| Path::prefill(engine, decode.engine()).is_usable());
        if engines.is_empty() && is_needed {
            let last_resort = eligible.last_resort_prefill(&request.requirements);
            engines = self.partners_of(decode.engine(), &last_resort);
        }

        keep_best(&mut engines, |engine| {
            engine.compare_weights(decode.engine())
        });
        prefer_same_version(&mut engines, decode.engine());
        if self.transfers_kv {
            Engine::keep_one_for_each_probe(&mut engines);
        }

        // Behind a sidecar, this picker never learns how the prefill engine has fared.
        let begin_attempt = |engine: &Arc<Engine>, missing_tokens| {
            Path::prefill(engine, decode.engine()).taken();
            self.transfers_kv
                .then(|| prefill_attempt(engine, missing_tokens, request.parsed.is_multimodal()))
        };
        let mut prefill = match comparison.assign(&engines, PRIORITY, None, begin_attempt) {
            Ok(prefill) => prefill,
            Err(_) if is_needed => return Err(no_prefill()),
            Err(_) => return Ok(None),
        };

        // A sidecar sends the same headers to both engines, so neither can be given its rank.
        if !self.transfers_kv {
            decode.omit_rank();
            prefill.omit_rank();
            decode.keep_fallbacks_for(prefill.engine());
        }
        decode.leave_prompt_to_prefill_engine();
        Ok(Some(prefill))
    }

    fn is_wanted(
        &self,
        request: &AdmittedRequest<'_>,
        eligible: &EligibleEngines,
        decode: &Assignment,
    ) -> bool {
        let engine = decode.engine();
        if !request.parsed.is_scored() || engine.peer().is_some() {
            return false;
        }

        let is_worthwhile = decode.missing_tokens >= self.tokens_min;
        if !self.transfers_kv {
            let chooses_prefill = !self.is_turned_off && !eligible.prefill.is_empty();
            return is_worthwhile || (chooses_prefill && needs_prefill(engine));
        }

        match engine.kind() {
            // A client with its own `kv_transfer_params` has arranged the prefill itself.
            None | Some(EngineKind::Vllm | EngineKind::Unknown) => {
                is_worthwhile && !request.parsed.has_transfer_params()
            }
            Some(_) => needs_prefill(engine),
        }
    }

    /// Those of `engines` that can transfer KV cache to `decode`. A sidecar may know further protocols.
    fn partners_of(&self, decode: &Arc<Engine>, engines: &[Arc<Engine>]) -> Vec<Arc<Engine>> {
        let is_partner = |engine: &&Arc<Engine>| {
            if self.transfers_kv {
                can_transfer(engine, decode)
            } else {
                *engine != decode && engine.may_share_cache_with(decode)
            }
        };
        engines.iter().filter(is_partner).cloned().collect()
    }
}

/// vLLM's NIXL connector refuses the blocks of another version, unless it is told not to check.
fn prefer_same_version(engines: &mut Vec<Arc<Engine>>, decode: &Engine) {
    let has_same_version = |engine: &Arc<Engine>| engine.has_version_of(decode);
    if !is_sglang(decode) && engines.iter().any(has_same_version) {
        engines.retain(has_same_version);
    }
}
