//! A prepared prompt's block keys, in every key space of its model.

mod cache;

pub use cache::{KeyCache, KeyCacheStats};

use std::collections::BTreeSet;
use std::sync::Arc;

use proto_api::v1::{self, RouteKeys};
use proto_api::{KeyForm, KeyList, limits};
use proto_model::engine::EngineHasher;
use proto_model::{
    BlockKey, ContentChainHasher, Coverage, EngineHash, Extras, KeySpace, LocalHash,
    MultimodalKeyForm, Profile, content_keys, engine_keys, sglang_keys,
};
use scorer_prompt::ModelLibrary;

use crate::error::ScoreError;
use crate::models::{PreparedPrompt, TokenPrompt};
use crate::resolve::ResolvedModelNames;
use crate::view::Warnings;

/// One way to compute the prompt's keys.
#[derive(Debug, Clone)]
pub(crate) struct BlockKeyScheme {
    pub(crate) space: Arc<KeySpace>,
    pub(super) form: MultimodalKeyForm,
}

/// All ways in which endpoints may have keyed the prompt.
pub(crate) fn plans(
    target: &ResolvedModelNames,
    spaces: &[Arc<KeySpace>],
    prepared: &PreparedPrompt,
) -> Result<Vec<BlockKeyScheme>, ScoreError> {
    match prepared {
        PreparedPrompt::Tokens(prompt) => token_plans(target, spaces, prompt),
        PreparedPrompt::Keys(_) if are_engine_hashes(prepared) => engine_hash_plans(target, spaces),
        PreparedPrompt::Keys(keys) => key_list_plans(target, spaces, keys),
    }
}

pub(super) fn are_engine_hashes(prepared: &PreparedPrompt) -> bool {
    matches!(prepared, PreparedPrompt::Keys(keys) if keys.form == KeyForm::EngineHash)
}

fn token_plans(
    target: &ResolvedModelNames,
    spaces: &[Arc<KeySpace>],
    prompt: &TokenPrompt,
) -> Result<Vec<BlockKeyScheme>, ScoreError> {
    let hasher = target
        .configured
        .as_ref()
        .and_then(|model| model.hasher.as_ref());
    let is_plain = prompt.extras.context().is_plain();
    let forms = match hasher.map(EngineHasher::item_form) {
        Some(form) => vec![form],
        // A wrong form matches nothing, so trying both is safe.
        None if !prompt.extras.items.is_empty() => {
            vec![
                MultimodalKeyForm::IdentifierOffset,
                MultimodalKeyForm::Identifier,
            ]
        }
        None => vec![MultimodalKeyForm::default()],
    };

    let mut seen = BTreeSet::new();
    let mut plans = Vec::new();
    for space in spaces {
        if space.profile == Profile::Engine && hasher.is_none() && !target.has_sglang_keys() {
            continue;
        }
        // Spaces that differ only in whether extras are published have the same keys for a prompt
        // without any.
        let hides_extras = !is_plain && space.extras == Extras::Hidden;
        // SGLang's hashes with and without EAGLE share a scope.
        let has_pairs = target.has_sglang_keys() && space.lookahead() > 0;
        if !seen.insert((space.scope().0, hides_extras, has_pairs)) {
            continue;
        }

        let forms = if space.profile == Profile::Engine || hides_extras {
            &forms[..1]
        } else {
            &forms
        };
        plans.extend(forms.iter().map(|form| BlockKeyScheme {
            space: Arc::clone(space),
            form: *form,
        }));
    }

    if plans.is_empty() && !spaces.is_empty() {
        return Err(ScoreError::HashRulesMissing {
            model: target.model.clone(),
        });
    }
    Ok(plans)
}

/// One plan for each block size. A hash of another size matches nothing.
fn engine_hash_plans(
    target: &ResolvedModelNames,
    spaces: &[Arc<KeySpace>],
) -> Result<Vec<BlockKeyScheme>, ScoreError> {
    let mut scopes = BTreeSet::new();
    let mut plans = Vec::new();
    for space in spaces {
        if space.profile == Profile::Engine && scopes.insert(space.scope().0) {
            plans.push(BlockKeyScheme {
                space: Arc::clone(space),
                form: MultimodalKeyForm::default(),
            });
        }
    }

    if plans.is_empty() && !spaces.is_empty() {
        return Err(ScoreError::HashesNeedEngineProfile {
            model: target.model.clone(),
        });
    }
    Ok(plans)
}

fn key_list_plans(
    target: &ResolvedModelNames,
    spaces: &[Arc<KeySpace>],
    keys: &KeyList,
) -> Result<Vec<BlockKeyScheme>, ScoreError> {
    if spaces.is_empty() {
        return Ok(Vec::new());
    }

    // Hashes of tokens match only in profile `content`, whereas finished keys match in any.
    let are_finished = keys.form == KeyForm::Key;
    let usable = spaces
        .iter()
        .filter(|space| are_finished || space.profile == Profile::Content);
    let sizes = usable.clone().map(|space| space.block_size).collect();
    let given = keys.block_size.or_else(|| gpu_block_size(usable.clone()));
    let block_size = block_size_of_keys(&target.model, given, sizes)?;

    let mut scopes = BTreeSet::new();
    let mut plans = Vec::new();
    for space in usable.filter(|space| space.block_size == block_size) {
        // Finished keys carry their scope, so one plan finds them all.
        let scope = if are_finished { 0 } else { space.scope().0 };
        if scopes.insert(scope) {
            plans.push(BlockKeyScheme {
                space: Arc::clone(space),
                form: MultimodalKeyForm::default(),
            });
        }
    }
    Ok(plans)
}

/// The only block size of the spaces with published extra keys, which a tier's chunks lack.
pub(super) fn gpu_block_size<'a>(spaces: impl Iterator<Item = &'a Arc<KeySpace>>) -> Option<u32> {
    let mut published = spaces.filter(|space| space.extras != Extras::Hidden);
    let size = published.next()?.block_size;
    published
        .all(|space| space.block_size == size)
        .then_some(size)
}

/// The block size that a caller's keys mean: the given one, or else the only one in use.
fn block_size_of_keys(
    model: &str,
    given: Option<u32>,
    in_use: BTreeSet<u32>,
) -> Result<u32, ScoreError> {
    match (given, in_use.first()) {
        (_, None) => Err(ScoreError::KeysNeedContent {
            model: model.to_owned(),
        }),
        (Some(given), _) if in_use.contains(&given) => Ok(given),
        (Some(given), _) => Err(ScoreError::UnknownBlockSize {
            model: model.to_owned(),
            given,
            known: in_use.into_iter().collect(),
        }),
        (None, Some(only)) if in_use.len() == 1 => Ok(*only),
        (None, _) => Err(ScoreError::AmbiguousBlockSize {
            model: model.to_owned(),
            known: in_use.into_iter().collect(),
        }),
    }
}

/// What a prompt's keys are made from.
pub(crate) struct PromptKeySource<'a> {
    pub(crate) target: &'a ResolvedModelNames,
    pub(crate) prepared: &'a PreparedPrompt,
    pub(crate) cache: &'a KeyCache,
    pub(crate) library: &'a ModelLibrary,
}

impl PromptKeySource<'_> {
    /// Replaces `out` by the prompt's keys under the plan.
    pub(crate) fn fill(
        &self,
        plan: &BlockKeyScheme,
        warnings: &mut Warnings,
        out: &mut Vec<BlockKey>,
    ) {
        match self.prepared {
            PreparedPrompt::Tokens(prompt) => self.fill_from_tokens(plan, prompt, warnings, out),
            PreparedPrompt::Keys(keys) => fill_from_keys(&plan.space, keys, out),
        }
    }

    fn fill_from_tokens(
        &self,
        plan: &BlockKeyScheme,
        prompt: &TokenPrompt,
        warnings: &mut Warnings,
        out: &mut Vec<BlockKey>,
    ) {
        let space = &plan.space;
        let ids = prompt.text.ids();
        let configured = self.target.configured.as_ref();
        let hasher = configured.and_then(|model| model.hasher.as_ref());
        let context = prompt.extras.context();
        let is_cacheable = context.is_plain() && context.lora.is_none();

        let coverage = match (space.profile, hasher) {
            (Profile::Engine, Some(hasher)) if is_cacheable && self.cache.serves(hasher) => {
                self.cache.keys(space, hasher, ids, out);
                Coverage::Complete
            }
            (Profile::Engine, Some(hasher)) => engine_keys(space, hasher, ids, &context, out),
            (Profile::Engine, None) => sglang_keys(space, ids, &context, out),
            (Profile::Content, _) => content_keys(space, plan.form, hasher, ids, &context, out),
        };
        if let Coverage::Unknowable { from_block, reason } = coverage {
            warnings.push(format!("keys end before block {from_block}: {reason}"));
        }
    }
}

pub(crate) fn fill_from_keys(space: &KeySpace, keys: &KeyList, out: &mut Vec<BlockKey>) {
    out.clear();
    let scope = space.scope();
    match keys.form {
        KeyForm::Key => out.extend(keys.values.iter().copied().map(BlockKey)),
        KeyForm::Rolling => out.extend(keys.values.iter().map(|chain| scope.key(*chain))),
        KeyForm::EngineHash => {
            let hashes = keys.values.iter().copied().map(EngineHash);
            out.extend(hashes.map(|hash| scope.engine_key(hash)));
        }
        KeyForm::Local => {
            let mut chain = ContentChainHasher::root();
            let chained = keys
                .values
                .iter()
                .map(|local| chain.push(LocalHash(*local)));
            out.extend(chained.map(|value| scope.key(value)));
        }
    }
}

/// The prompt's keys for recording a route: one list per block format.
#[derive(Debug, Default)]
pub(crate) struct RouteKeyLists(Vec<RouteKeys>);

impl RouteKeyLists {
    /// Adds a list unless one of this format exists or `keys` is empty. Truncates it to the most
    /// keys that a route may have.
    pub(crate) fn add(&mut self, profile: v1::Profile, block_size: u32, keys: &[BlockKey]) {
        let same = |list: &RouteKeys| list.profile() == profile && list.block_size == block_size;
        let full = self.0.len() >= limits::ROUTE_KEY_LISTS;
        if full || keys.is_empty() || self.0.iter().any(same) {
            return;
        }

        self.0.push(RouteKeys {
            profile: profile.into(),
            block_size,
            keys: keys
                .iter()
                .take(limits::ROUTE_KEYS)
                .map(|key| key.0)
                .collect(),
        });
    }

    pub(crate) fn into_lists(self) -> Vec<RouteKeys> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_key_lists_are_unique_per_kind_and_at_most_four() {
        let mut lists = RouteKeyLists::default();
        let key = [BlockKey(1)];

        lists.add(v1::Profile::Content, 16, &key);
        lists.add(v1::Profile::Content, 16, &[BlockKey(2)]);
        lists.add(v1::Profile::Content, 32, &[]);
        lists.add(v1::Profile::Engine, 16, &key);
        let many = vec![BlockKey(3); limits::ROUTE_KEYS + 1];
        lists.add(v1::Profile::Text, 64, &many);
        lists.add(v1::Profile::Content, 64, &key);
        lists.add(v1::Profile::Content, 128, &key);

        let lists = lists.into_lists();
        let kinds: Vec<_> = lists
            .iter()
            .map(|list| (list.profile(), list.block_size, list.keys.len()))
            .collect();
        let expected = [
            (v1::Profile::Content, 16, 1),
            (v1::Profile::Engine, 16, 1),
            (v1::Profile::Text, 64, limits::ROUTE_KEYS),
            (v1::Profile::Content, 64, 1),
        ];
        assert_eq!(kinds, expected);
        assert_eq!(lists[0].keys, [1], "the first of its kind");
    }
}
