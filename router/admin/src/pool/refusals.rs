//! Refuses a command, before any change, if it would leave wrong blocks in a cache or erase those of
//! other engines.

use std::collections::HashMap;
use std::sync::Arc;

use common_engine::{Action, EngineKind, OffloadTiers, PauseState};
use futures::future::join_all;
use pool_monitor::{AdminCallTargets, Engine, EngineId, Engines};

use super::tiers::TierEvidence;

/// The most engines that a message names.
const NAMED_MAX: usize = 3;

const FLAG: &str = "--caches-handled (in the API, \"caches_handled\": true)";

/// An error is the refusal's text.
pub(super) struct Checks<'a> {
    pub(super) pool: &'a Engines,
    pub(super) targets: &'a AdminCallTargets,
    pub(super) tiers: TierEvidence<'a>,
    pub(super) caches_handled: bool,
}

impl Checks<'_> {
    /// Weights and adapters fit one base model.
    pub(super) async fn allow_all_engines(&self) -> Result<(), String> {
        let selected = self.targets.engines().iter();
        let listed = selected.filter(|engine| !engine.awaits_served_name());

        let mut bases: Vec<String> = Vec::new();
        for engine in listed {
            let is_known = |base: &String| engine.lists_as_base(base) || engine.is_alias(base);
            if let Some(models) = engine.models().filter(|_| !bases.iter().any(is_known)) {
                bases.extend(models.base_models().next().map(|base| base.id.clone()));
            }
        }
        if bases.len() < 2 {
            return Ok(());
        }

        self.refuse_for(&bases, |names| {
            format!("the pool has several base models, and all would get these weights: {names}. Add --model NAME")
        })
        .await
    }

    /// A request for `name` must mean only this adapter.
    pub(super) async fn allow_adapter_name(&self, name: &str) -> Result<(), String> {
        let snapshot = self.pool.current();
        let is_base = snapshot
            .all()
            .any(|engine| engine.lists_as_base(name) || engine.is_alias(name));
        let fault = if is_base {
            "is the name of a base model"
        } else if name.is_empty() || name.trim() != name {
            "is empty, or has spaces at an end, which SGLang removes"
        } else {
            return Ok(());
        };

        let shown = [format!("{name:.100}")];
        self.refuse_for(&shown, |name| {
            format!("`{name}` {fault}. Give the adapter another name")
        })
        .await
    }

    /// For any adapter, also one with a new name. Where an engine's metrics show LMCache, routing keeps the
    /// adapters apart instead.
    pub(super) async fn allow_adapter(&self) -> Result<(), String> {
        if self.caches_handled {
            return Ok(());
        }

        let mut engines = self.targets.engines().to_vec();
        engines.retain(|engine| !engine.mixes_adapters());
        let tiers = self.tiers.of(&engines).await;
        let mixing = names_with(&engines, &tiers, |tiers| {
            tiers.is_some_and(|tiers| tiers.mixes_adapters)
        });
        self.refuse_for(&mixing, |names| {
            format!(
                "LMCache at {names} does not tell adapters apart, so one would answer from another's \
                 chunks. Send a different cache_salt for each adapter and version, and add {FLAG}"
            )
        })
        .await
    }

    /// For a pause or a reset, with which vLLM also empties the store of its connector.
    pub(super) async fn allow_reset(&self, engines: &[Arc<Engine>]) -> Result<(), String> {
        let Ok(all) = self.pool.select("all", |_| true) else {
            return Ok(());
        };
        let is_reset = |engine: &Arc<Engine>| engines.iter().any(|reset| reset.id == engine.id);
        let all_vllm = all
            .engines()
            .iter()
            .filter(|engine| engine.kind() == Some(EngineKind::Vllm));
        let (reset, others): (Vec<_>, Vec<_>) = all_vllm.cloned().partition(is_reset);
        let mut sharers = self.tiers.sharers_outside(all.engines());
        if self.caches_handled || (others.is_empty() && sharers.is_empty()) {
            return Ok(());
        }

        let is_shared = |tiers: Option<OffloadTiers>| tiers.is_some_and(|tiers| tiers.shares_reset);
        let erasing = names_with(&reset, &self.tiers.of(&reset).await, is_shared);
        if erasing.is_empty() {
            return Ok(());
        }

        sharers.extend(names_with(
            &others,
            &self.tiers.of(&others).await,
            is_shared,
        ));
        self.refuse_for(&sharers, |names| {
            format!(
                "this would empty the Mooncake store or LMCache server of {}, which {names} may use too. \
                 To take an engine out of service, run `kvatlas pool drain`. Otherwise select all engines \
                 that share the store. If they share none, or may lose their blocks, add {FLAG}",
                listed(&erasing)
            )
        })
        .await
    }

    /// For new weights or a replaced adapter at the `outdated` engines. Returns the state of each.
    pub(super) async fn allow_change(
        &self,
        action: &Action,
        outdated: &[Arc<Engine>],
    ) -> Result<HashMap<EngineId, PauseState>, String> {
        let selected = self.targets.engines().iter();
        let in_doubt = selected.filter(|engine| self.targets.is_in_doubt(engine));
        let mut unknown = Vec::from_iter(in_doubt.map(|engine| engine.endpoint.name.clone()));

        let states = pause_states(outdated).await;
        unknown.extend(names_with(outdated, &states, |state| state.is_none()));
        unknown.dedup();
        self.refuse_for(&unknown, |names| {
            format!(
                "{names} did not tell its models, or whether it is paused, and would keep the old weights. \
                 Wait until `kvatlas pool` shows the engine as up, or remove it from the pool"
            )
        })
        .await?;

        if !self.caches_handled {
            self.allow_old_blocks(action, outdated, &states).await?;
            self.allow_reset(outdated).await?;
            if matches!(action, Action::LoadWeights { .. }) {
                self.allow_other_weights(outdated).await?;
            }
        }

        let ids = outdated.iter().map(|engine| engine.id);
        Ok(ids.zip(states.into_iter().flatten()).collect())
    }

    /// A vLLM without a `weight_version` does not show its new weights, and would keep its partners.
    async fn allow_other_weights(&self, changed: &[Arc<Engine>]) -> Result<(), String> {
        let hides_change = |engine: &&Arc<Engine>| {
            engine.kind() == Some(EngineKind::Vllm) && !engine.reports_weight_version()
        };
        let is_left_partner = |other: &&Arc<Engine>| {
            let is_partner = |engine: &Arc<Engine>| {
                engine.endpoint.role() != other.endpoint.role()
                    && engine.may_share_cache_with(other)
            };
            changed.iter().all(|engine| engine.id != other.id)
                && changed.iter().filter(hides_change).any(is_partner)
        };

        let snapshot = self.pool.current();
        let partners = snapshot.all().filter(is_left_partner);
        let names = Vec::from_iter(partners.map(|engine| engine.endpoint.name.clone()));
        self.refuse_for(&names, |names| {
            format!(
                "{names} would keep the old weights, and exchange KV cache with an engine that has the new \
                 ones. Select the engines of both roles. If one side is drained, add {FLAG}"
            )
        })
        .await
    }

    async fn allow_old_blocks(
        &self,
        action: &Action,
        outdated: &[Arc<Engine>],
        states: &[Option<PauseState>],
    ) -> Result<(), String> {
        let lacking = names_with(outdated, states, |state| {
            state == Some(PauseState::Unsupported)
        });
        self.refuse_for(&lacking, |names| {
            let lack = format!(
                "{names} has no route that pauses it and empties its cache. vLLM needs VLLM_SERVER_DEV_MODE=1"
            );
            match action {
                Action::LoadAdapter { .. } => format!(
                    "an adapter had this name before, and {lack}. Give each version its own name. If its \
                     files are unchanged or at a new path, add {FLAG}"
                ),
                _ => lack,
            }
        })
        .await?;

        let tiers = self.tiers.of(outdated).await;
        let keeping = names_with(outdated, &tiers, |tiers| {
            tiers.is_some_and(|tiers| tiers.outlasts_reset)
        });
        self.refuse_for(&keeping, |names| {
            format!(
                "a storage tier or LMCache at {names} would keep the blocks of the old weights, and engines \
                 would answer from them. Pause all engines that use the tier, repeat this command with {FLAG}, \
                 empty the tier, and resume"
            )
        })
        .await?;

        let unknown = names_with(outdated, &tiers, |tiers| tiers.is_none());
        self.refuse_for(&unknown, |names| {
            format!(
                "neither /server_info nor the index tells whether {names} has a storage tier, which would \
                 keep the blocks of the old weights. If the engine has an API key, set epp.scrape.key_file. \
                 If it has no such tier, add {FLAG}"
            )
        })
        .await
    }

    /// Refuses unless `names` is empty.
    async fn refuse_for(
        &self,
        names: &[String],
        reason: impl FnOnce(String) -> String,
    ) -> Result<(), String> {
        if names.is_empty() {
            return Ok(());
        }
        let reason = reason(listed(names));

        let engines = self.targets.engines();
        let states = pause_states(engines).await;
        let paused = names_with(engines, &states, |state| state == Some(PauseState::Paused));
        let state = if paused.is_empty() {
            "no selected engine is paused".to_owned()
        } else {
            format!(
                "these engines remain paused until `kvatlas pool resume`: {}",
                listed(&paused)
            )
        };
        Err(format!("{reason}. Nothing was changed, and {state}"))
    }
}

async fn pause_states(engines: &[Arc<Engine>]) -> Vec<Option<PauseState>> {
    join_all(engines.iter().map(|engine| pause_state(engine))).await
}

async fn pause_state(engine: &Engine) -> Option<PauseState> {
    engine.client().pause_state(engine.kind()?).await
}

/// `facts` has an entry for each engine.
fn names_with<T: Copy>(
    engines: &[Arc<Engine>],
    facts: &[T],
    is_wanted: impl Fn(T) -> bool,
) -> Vec<String> {
    let wanted = engines
        .iter()
        .zip(facts)
        .filter(|(_, fact)| is_wanted(**fact));
    wanted
        .map(|(engine, _)| engine.endpoint.name.clone())
        .collect()
}

pub(super) fn listed(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, more)) if !more.is_empty() => {
            format!("{} and {} more", first.join(", "), more.len())
        }
        _ => names.join(", "),
    }
}
