//! The changes that a decision makes to a request's headers and body.

use bytes::Bytes;
use common_engine::EngineKind;
use common_openai::{ApiPath, steering_in};
use pool_monitor::{Engine, NameAtEngine};

use crate::admit::AdmittedRequest;
use crate::choose::Choice;
use crate::filter::EligibleEngines;
use crate::{PREFILL_HEADER, PickerSettings, RANK_HEADER, RANK_HEADERS, SOURCE_HEADER};

/// Where endpoints have roles, not even a trusted client names the KV sources.
const KV_SOURCE_HEADERS: [&str; 2] = [PREFILL_HEADER, "x-encoder-hosts-ports"];

pub(super) struct EngineRequestRules {
    passes_priority: bool,
    trusts_clients: bool,
    is_behind_envoy: bool,
}

/// The fields are those of [`Routed`](crate::Routed).
pub(super) struct EngineRequestEdits {
    pub(super) engine_model: Option<String>,
    pub(super) body: Option<Bytes>,
    pub(super) set_headers: Vec<(&'static str, String)>,
    pub(super) remove_headers: Vec<&'static str>,
}

impl EngineRequestRules {
    pub(super) fn new(settings: &PickerSettings) -> Self {
        Self {
            passes_priority: settings.pass_priority,
            trusts_clients: settings.trust_clients,
            is_behind_envoy: settings.is_behind_envoy,
        }
    }

    pub(super) fn apply(
        &self,
        request: &AdmittedRequest<'_>,
        eligible: &EligibleEngines,
        choice: &Choice,
    ) -> EngineRequestEdits {
        let engine = choice.decode.engine();
        let engine_model = request.requirements.model_at(engine);
        let priority = self.priority_field(request, engine);
        let sent_model = engine_model.as_deref().unwrap_or_else(|| request.model());
        let lora_path = self
            .needs_lora_path(request, eligible, engine, sent_model)
            .then_some(sent_model);
        let body = request
            .parsed
            .rewritten(engine_model.as_deref(), lora_path, priority);

        let mut remove_headers = Vec::new();
        if body.as_ref().is_some_and(|body| body.was_decoded) {
            remove_headers.push("content-encoding");
        }

        let has_roles = !eligible.snapshot.prefill.is_empty() || engine.endpoint.role().is_some();
        if !self.trusts_clients {
            remove_headers.extend(steering_in(&request.route.headers));
        } else if has_roles {
            remove_headers.extend(KV_SOURCE_HEADERS);
        }

        EngineRequestEdits {
            engine_model,
            body: body.map(|body| body.bytes),
            set_headers: self.set_headers(request, choice),
            remove_headers,
        }
    }

    /// When its fallbacks are used up, Envoy sends the body to any engine that it knows. SGLang would answer a
    /// vLLM's body with the base model, unless `lora_path` names the adapter too. vLLM ignores that field.
    fn needs_lora_path(
        &self,
        request: &AdmittedRequest<'_>,
        eligible: &EligibleEngines,
        engine: &Engine,
        sent_model: &str,
    ) -> bool {
        let parsed = &request.parsed;
        let is_adapter_at_vllm = self.is_behind_envoy
            && eligible.adapter.is_some()
            && parsed.adapter().is_none()
            && matches!(parsed.path, ApiPath::Chat | ApiPath::Completion)
            && engine.kind() == Some(EngineKind::Vllm);
        if !is_adapter_at_vllm {
            return false;
        }

        let others = if eligible.is_large_pool {
            &eligible.decode
        } else {
            &eligible.snapshot.engines
        };
        others.iter().any(|other| {
            matches!(
                other.resolve_name(sent_model),
                NameAtEngine::SglangAdapter { .. } | NameAtEngine::Foreign
            ) && other.kind() == Some(EngineKind::Sglang)
        })
    }

    fn set_headers(
        &self,
        request: &AdmittedRequest<'_>,
        choice: &Choice,
    ) -> Vec<(&'static str, String)> {
        let mut headers = Vec::new();

        if let Some(rank) = choice.decode.rank {
            let names: &[_] = match request.parsed.path {
                ApiPath::Generate => &RANK_HEADERS,
                _ => &[RANK_HEADER],
            };
            headers.extend(names.iter().map(|name| (*name, rank.number.to_string())));
        }

        if let Some(prefill) = &choice.prefill {
            headers.push((PREFILL_HEADER, prefill.engine().to_string()));
        }
        if let Some(source) = choice.source() {
            headers.push((SOURCE_HEADER, source.engine.to_string()));
        }

        // Every kind of engine gets its header, because a retry may reach another kind.
        if self.passes_priority {
            let priority = i64::from(request.parsed.model.priority);
            for kind in EngineKind::KNOWN {
                if let Some(sense) = &kind.traits().priority {
                    headers.push((sense.header, (sense.earlier * priority).to_string()));
                }
            }
        }
        headers
    }

    /// The body's field `priority`, in the engine's own sense. `None` if the header is enough, or the
    /// engine has no priorities.
    fn priority_field(&self, request: &AdmittedRequest<'_>, engine: &Engine) -> Option<i64> {
        let parsed = &request.parsed;
        if !self.passes_priority || !parsed.is_computed(&request.route.path) {
            return None;
        }

        let sense = engine.kind()?.traits().priority.as_ref()?;
        let is_common_api = matches!(
            parsed.path,
            ApiPath::Chat | ApiPath::Completion | ApiPath::Messages | ApiPath::Responses
        );
        let is_needed = !(sense.generation_reads_header && is_common_api);
        is_needed.then(|| sense.earlier * i64::from(parsed.model.priority))
    }
}
