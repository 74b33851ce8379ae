//! Sends all probes to one engine, and compares its tokens with the scorer's own.

use std::sync::Arc;

use proto_model::TokenId;
use scorer_prompt::{Budget, Engine, LoadedModel};
use tokio::task::spawn_blocking;

use crate::engines::call::TokenizeError;
use crate::engines::clients::RenderApiSupport;
use crate::engines::comparisons::{EngineAddressAndVersion, TokenMismatch, template_of};
use crate::engines::model_engine::ModelEngine;
use crate::engines::probe_record::ProbeResult;
use crate::engines::probes::Probe;
use crate::engines::registry::Engines;
use crate::models::PreparedPrompt;

pub(super) struct TokenizeProbeRunner<'a> {
    engines: &'a Arc<Engines>,
    engine: &'a ModelEngine,
    /// The rules by which the scorer renders its side. Settings can make them another version's.
    rules: Engine,
    loaded: Option<LoadedModel>,
    pub(super) render: RenderApiSupport,
    /// Whether the scorer has failed to tokenise a probe.
    pub(super) has_untokenized: bool,
}

impl<'a> TokenizeProbeRunner<'a> {
    pub(super) fn new(engines: &'a Arc<Engines>, engine: &'a ModelEngine, rules: Engine) -> Self {
        let render = match engine.version {
            Engine::Vllm(_) if engine.version.since(0, 18, 0) => RenderApiSupport::Open,
            _ => RenderApiSupport::Missing,
        };
        Self {
            engines,
            engine,
            rules,
            loaded: engines
                .models
                .library()
                .known(&engine.model)
                .and_then(Result::ok),
            render,
            has_untokenized: false,
        }
    }

    pub(super) fn has_tokenizer(&self) -> bool {
        self.loaded.is_some()
    }

    /// A probe that the engine refuses says nothing, but a series needs one answer.
    pub(super) async fn run(&mut self) -> Result<ProbeResult, TokenizeError> {
        let name = &self.engine.listed_name;
        let mut probes = Probe::all(name);
        probes.extend(Probe::of_render_routes(name));

        let mut result = None;
        let mut refusal = TokenizeError::NoEndpoint(self.engine.version);
        for probe in probes {
            let ours = self.own_tokens(&probe).await;
            self.has_untokenized |= ours.is_none();

            match self.engine_tokens(&probe).await {
                Ok(Some(theirs)) => {
                    self.compare(
                        &probe,
                        ours.as_deref(),
                        &theirs,
                        result.get_or_insert_default(),
                    );
                }
                Ok(None) => {}
                Err(error) if error.is_refusal() => refusal = error,
                Err(error) => return Err(error),
            }
        }
        result.ok_or(refusal)
    }

    fn compare(
        &self,
        probe: &Probe,
        ours: Option<&[TokenId]>,
        theirs: &[TokenId],
        result: &mut ProbeResult,
    ) {
        result.template.add(probe, ours, theirs);

        if let (None, Some(ours), Some(loaded)) = (&result.difference, ours, &self.loaded) {
            let identified =
                EngineAddressAndVersion::new(self.engine.client.address(), self.engine.version);
            let template = template_of(&self.engines.models, &self.engine.model, loaded);
            result.difference = TokenMismatch::first(ours, theirs, identified, template)
                .map(|difference| format!("{difference}, in the probe \"{}\"", probe.name));
        }
    }

    /// Prefers the render routes, as clients' prompts do. `None` if the engine has no route for the API.
    async fn engine_tokens(
        &mut self,
        probe: &Probe,
    ) -> Result<Option<Vec<TokenId>>, TokenizeError> {
        let http = &self.engine.client.http;
        if self.render == RenderApiSupport::Open {
            let error = match probe.render(http).await {
                Ok(tokens) => return Ok(Some(tokens)),
                Err(error) => error,
            };
            match RenderApiSupport::after(&error) {
                RenderApiSupport::Open => return Err(error),
                closed if probe.api == "chat" => self.render = closed,
                // The routes of the other APIs came with later versions.
                _ => {}
            }
        }

        match probe.api {
            "chat" if self.tokenize_knows_chats() => probe.ask(http).await.map(Some),
            "completion" => probe.ask(http).await.map(Some),
            _ => Ok(None),
        }
    }

    /// Before 0.33, vLLM's `/tokenize` does not know the format of gpt-oss.
    fn tokenize_knows_chats(&self) -> bool {
        let is_harmony = |loaded: &LoadedModel| {
            let rendering = Arc::clone(&loaded.model).rendered_by(self.rules);
            rendering.is_ok_and(|rendering| rendering.is_harmony())
        };
        self.engine.version.since(0, 33, 0) || !self.loaded.as_ref().is_some_and(is_harmony)
    }

    async fn own_tokens(&self, probe: &Probe) -> Option<Vec<TokenId>> {
        if !self.has_tokenizer() {
            return None;
        }

        let engines = Arc::clone(self.engines);
        let model = self.engine.model.clone();
        let rules = self.rules;
        let input = probe.input();

        let tokenize = move || {
            let prompts = engines.models.prompts();
            let parsed = prompts
                .parse(input, &Default::default(), &Budget::Unlimited)
                .ok()?;
            let prepared = prompts.prepare(
                &model,
                rules,
                parsed,
                Default::default(),
                &Budget::Unlimited,
            );
            let Ok(PreparedPrompt::Tokens(mut prompt)) = prepared else {
                return None;
            };
            prompt.tokenize(usize::MAX).ok()?;
            Some(prompt.text.into_ids())
        };
        spawn_blocking(tokenize).await.ok()?
    }
}
