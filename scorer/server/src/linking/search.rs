//! Searches the recent prompts, newest first, for the parent blocks whose KV events a store has
//! missed.
//!
//! Each [`HashSchemeStage`] has a budget of its own. Engines whose hashes cannot be computed use up only the two
//! small ones, so they neither delay the answers for other engines nor are ever given up.

use std::cell::OnceCell;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_api::KeyForm;
use proto_model::engine::EngineHasher;
use proto_model::linking::{HashScheme, PromptKeysAndHashes, PromptToLink};
use proto_model::{Ancestry, Lora, Profile, Publisher, Scope};
use scorer_replica::{QuestionsVersion, ReplicaContent, SpaceQuestionSummary};

use super::budget::CpuBudget;
use super::recent::{ModelAdapterPrompts, PromptSearchProgress, RecentPrompt, RecentPrompts};
use crate::engines::Engines;
use crate::inbox::ScoredPromptInbox;
use crate::models::{ModelCatalog, PreparedPrompt, TokenPrompt};
use crate::resolve::ScoringContext;
use crate::scoring::fill_from_keys;

/// After this long, a stage makes way for newer prompts and questions.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The search before an answer by keys cannot pause, so it skips the unusual schemes that take more
/// hashes than this.
const HASHES_AT_ONCE_MAX: usize = 8192;

/// The most unusual schemes that are remembered as likely for other engines.
const FOUND_SCHEMES_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HashSchemeStage {
    /// The schemes that are proven for the publishers that ask, and then keys alone.
    Proven,
    /// For other publishers: the configured scheme, the engines' defaults, and the fleet's schemes.
    Likely,
    /// All remaining schemes. Their chains are too many to keep.
    Unusual,
}

impl HashSchemeStage {
    const ALL: [Self; 3] = [Self::Proven, Self::Likely, Self::Unusual];

    fn budget(self) -> CpuBudget {
        CpuBudget::percent_of_a_core(match self {
            Self::Proven => 25,
            Self::Likely => 3,
            Self::Unusual => 2,
        })
    }
}

/// The blocks of a chain that answer a publisher's questions.
pub(super) struct FoundAncestors {
    pub(super) store: usize,
    publisher: Arc<Publisher>,
    scope: Scope,
    /// All engines of a fleet may ask about one system prompt, and then share its chain.
    chain: Arc<PromptKeysAndHashes>,
    blocks: Range<usize>,
}

impl FoundAncestors {
    pub(super) fn bytes(&self) -> usize {
        self.blocks.len() * 2 * size_of::<u64>()
    }

    pub(super) fn ancestry(&self) -> Ancestry {
        let hashes = self.chain.hashes.get(self.blocks.clone());
        Ancestry {
            publisher: (*self.publisher).clone(),
            scope: self.scope,
            keys: self.chain.keys[self.blocks.clone()].to_vec(),
            hashes: hashes.unwrap_or_default().to_vec(),
        }
    }
}

/// The result of one time slice.
#[derive(Default)]
pub(super) struct TimeSliceResult {
    pub(super) answers: Vec<FoundAncestors>,
    pub(super) is_unfinished: bool,
    pub(super) took: Duration,
    /// The schemes that gave the answers' hashes.
    schemes: Vec<HashScheme>,
}

pub(super) struct AncestorSearch {
    recent: RecentPrompts,
    /// By stage.
    budgets: [CpuBudget; 3],
    /// By stage, the group of prompts that was searched last.
    next_groups: [usize; 3],
    found_schemes: Vec<HashScheme>,
}

impl Default for AncestorSearch {
    fn default() -> Self {
        Self {
            recent: RecentPrompts::default(),
            budgets: HashSchemeStage::ALL.map(HashSchemeStage::budget),
            next_groups: [0; 3],
            found_schemes: Vec::new(),
        }
    }
}

impl AncestorSearch {
    /// How long until [`Self::run`] may be called.
    pub(super) fn pause(&self) -> Duration {
        self.budgets[HashSchemeStage::Proven as usize].pause()
    }

    pub(super) fn drop_old(&mut self) {
        self.recent.drop_old();
    }

    /// Gives each stage a time slice, and returns at the first answers. Blocks the thread.
    pub(super) fn run(
        &mut self,
        inbox: &ScoredPromptInbox,
        context: &ScoringContext,
    ) -> TimeSliceResult {
        let mut slice = TimeSliceResult::default();
        for stage in HashSchemeStage::ALL {
            if !self.budgets[stage as usize].pause().is_zero() {
                continue;
            }

            let began = Instant::now();
            match stage {
                HashSchemeStage::Proven => self.recent.receive(inbox, &context.replicas),
                HashSchemeStage::Likely => slice.is_unfinished |= self.read_waiting(context),
                HashSchemeStage::Unusual => {}
            }
            let flow = self.run_stage(&context.engines, stage, &mut slice);
            slice.is_unfinished |= flow.is_break();

            let took = began.elapsed();
            self.budgets[stage as usize].spend(took);
            slice.took += took;
            // Unusual schemes are slow, and wait while a likely one may still fit.
            if !slice.answers.is_empty() || (stage == HashSchemeStage::Likely && flow.is_break()) {
                break;
            }
        }

        self.remember(&slice.schemes);
        slice
    }

    /// Returns whether the first stage has new prompts to search.
    fn read_waiting(&mut self, context: &ScoringContext) -> bool {
        let before = self.recent.count();
        self.recent.read_waiting(context);
        self.recent.count() > before
    }

    fn run_stage(
        &mut self,
        engines: &Engines,
        stage: HashSchemeStage,
        slice: &mut TimeSliceResult,
    ) -> ControlFlow<()> {
        let until = Instant::now() + TIME_SLICE;
        let catalog = engines.models.catalog();
        let groups = &mut self.recent.groups;
        let next_group = &mut self.next_groups[stage as usize];

        for _ in 0..groups.len() {
            *next_group = (*next_group + 1) % groups.len();
            let group = &mut groups[*next_group];
            let spaces =
                KeySpaceSearch::all(engines, &catalog, group, stage, &self.found_schemes, until);

            for prompt in group.prompts.iter_mut().rev() {
                let mut has_searched = false;
                for space in &spaces {
                    has_searched |= space.search(prompt, &mut group.next_scheme, slice);
                }
                if has_searched && (!slice.answers.is_empty() || Instant::now() >= until) {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn remember(&mut self, schemes: &[HashScheme]) {
        for scheme in schemes {
            self.found_schemes.retain(|other| other != scheme);
            self.found_schemes.insert(0, scheme.clone());
            self.found_schemes.truncate(FOUND_SCHEMES_MAX);
        }
    }
}

/// One stage's search in one key space of one store.
struct KeySpaceSearch<'a> {
    stage: HashSchemeStage,
    store: usize,
    content: Arc<ReplicaContent>,
    asked: SpaceQuestionSummary,
    adapters: Vec<Lora>,
    configured: Option<&'a EngineHasher>,
    found_schemes: &'a [HashScheme],
    /// Those of this stage. Most time slices find nothing to hash, and need no list.
    schemes: OnceCell<Vec<HashScheme>>,
    /// The end of the time slice.
    until: Instant,
}

impl<'a> KeySpaceSearch<'a> {
    /// The searches that a group's prompts may succeed in.
    fn all(
        engines: &Engines,
        catalog: &'a ModelCatalog,
        group: &ModelAdapterPrompts,
        stage: HashSchemeStage,
        found_schemes: &'a [HashScheme],
        until: Instant,
    ) -> Vec<Self> {
        let settings = engines.settings_of(catalog, &group.model);
        let configured = settings.and_then(|model| model.hasher.as_ref());

        // Events name an adapter, or give its number. Those of SGLang before 0.5.22 omit it.
        let mut names = vec![None];
        if let Some(lora) = &group.lora {
            names.push(Some(lora.name.clone()));
            names.extend(lora.id.map(|id| Some(format!("#{id}"))));
        }

        let mut searches = Vec::new();
        for (store, replica) in engines.replicas.iter().enumerate() {
            let content = replica.content();
            for name in &names {
                let mut spaces = content.questions().spaces_of(&group.model, name.as_deref());
                spaces.retain(|asked| stage == HashSchemeStage::Proven || asked.has_unproven);

                let lora = group.lora.as_ref().filter(|_| name.is_some());
                searches.extend(spaces.into_iter().map(|asked| Self {
                    stage,
                    store,
                    content: Arc::clone(&content),
                    asked,
                    adapters: lora.map_or_else(Vec::new, |lora| engines.with_paths(lora)),
                    configured,
                    found_schemes,
                    schemes: OnceCell::new(),
                    until,
                }));
            }
        }
        searches
    }

    /// Returns `false` if this stage has searched the prompt for all open questions before.
    fn search(
        &self,
        prompt: &mut RecentPrompt,
        next_scheme: &mut usize,
        slice: &mut TimeSliceResult,
    ) -> bool {
        let index = prompt.space_index(self.store, &self.asked.space);
        let work = &mut prompt.spaces[index];
        let version = self.asked.updates.version;
        if work.searched[self.stage as usize] == version {
            return false;
        }

        let mut searched = version;
        if let PreparedPrompt::Tokens(tokens) = &mut prompt.prepared
            && !self.schemes().is_empty()
        {
            self.begin_hashing(tokens, work);
            let tokens = self.link_prompt(tokens);
            if self.stage == HashSchemeStage::Unusual {
                searched = self.continue_unusual(&tokens, work, next_scheme, slice);
            } else {
                for scheme in self.schemes() {
                    self.search_by_hashes(&tokens, scheme, work, slice);
                }
            }
        }
        if self.stage == HashSchemeStage::Proven && self.asked.has_keys {
            self.search_by_keys(&prompt.prepared, work, slice);
        }
        work.searched[self.stage as usize] = searched;
        true
    }

    /// Tokenises the rest of the prompt, and counts a new prompt for the findings.
    fn begin_hashing(&self, prompt: &mut TokenPrompt, work: &mut PromptSearchProgress) {
        let space = &self.asked.space;
        if !prompt.text.is_complete() {
            // After a failure, the tokens before it are searched.
            let _ = prompt.tokenize(Ancestry::BLOCKS_MAX * space.block_size as usize);
            work.keys = None;
        }

        let is_new = work.searched[self.stage as usize] == QuestionsVersion::default()
            && work.unusual.is_none();
        if is_new && self.stage != HashSchemeStage::Likely {
            self.content
                .questions()
                .note_hashed(space, self.stage == HashSchemeStage::Proven);
        }
    }

    /// Tries schemes until the time slice ends. Returns the questions that all schemes have seen.
    ///
    /// A busy scorer finishes no prompt before a newer one comes. That prompt goes on at `next_scheme`,
    /// so every scheme is tried on a common system prompt.
    fn continue_unusual(
        &self,
        prompt: &PromptToLink<'_>,
        work: &mut PromptSearchProgress,
        next_scheme: &mut usize,
        slice: &mut TimeSliceResult,
    ) -> QuestionsVersion {
        let schemes = self.schemes();
        let (version, mut remaining) = work.unusual.take().unwrap_or_else(|| {
            (
                self.asked.updates.version,
                *next_scheme..*next_scheme + schemes.len(),
            )
        });

        while let Some(number) = remaining.next() {
            self.search_by_hashes(prompt, &schemes[number % schemes.len()], work, slice);
            *next_scheme = (number + 1) % schemes.len();

            if !slice.answers.is_empty() || Instant::now() >= self.until {
                work.unusual = Some((version, remaining));
                return work.searched[self.stage as usize];
            }
        }

        slice.is_unfinished |= version != self.asked.updates.version;
        version
    }

    fn search_by_hashes(
        &self,
        prompt: &PromptToLink<'_>,
        scheme: &HashScheme,
        work: &mut PromptSearchProgress,
        slice: &mut TimeSliceResult,
    ) {
        let searched = work.searched[self.stage as usize];
        for chain in self.chains(prompt, scheme, work) {
            if self.asked.updates.may_concern(&chain, searched) {
                self.answer(&chain, Some(scheme), slice);
            }
        }
    }

    fn schemes(&self) -> &[HashScheme] {
        self.schemes.get_or_init(|| self.list_schemes())
    }

    fn list_schemes(&self) -> Vec<HashScheme> {
        let mut schemes = match self.stage {
            HashSchemeStage::Proven => return self.asked.proven.clone(),
            HashSchemeStage::Likely => self.likely_schemes(),
            HashSchemeStage::Unusual => self.unusual_schemes(),
        };
        schemes.retain(|scheme| !self.asked.proven.contains(scheme));
        schemes
    }

    fn likely_schemes(&self) -> Vec<HashScheme> {
        let space = &self.asked.space;
        let mut schemes = HashScheme::likely(self.configured);

        // vLLM chains its hashes at a size that divides those of all groups.
        for layout in self.content.directory().layouts(&space.model) {
            let unit = layout.hash_unit(space.anchor().unwrap_or(space.block_size));
            for scheme in HashScheme::likely(self.configured) {
                let scheme = scheme.with_unit(unit, space.block_size);
                if !schemes.contains(&scheme) {
                    schemes.push(scheme);
                }
            }
        }

        schemes.retain(|scheme| !self.found_schemes.contains(scheme));
        schemes.extend_from_slice(self.found_schemes);
        schemes
    }

    fn unusual_schemes(&self) -> Vec<HashScheme> {
        let likely = self.likely_schemes();
        let mut schemes = HashScheme::all(self.asked.space.block_size, self.configured);
        schemes.retain(|scheme| !likely.contains(scheme));
        schemes
    }

    fn chains(
        &self,
        prompt: &PromptToLink<'_>,
        scheme: &HashScheme,
        work: &mut PromptSearchProgress,
    ) -> Vec<Arc<PromptKeysAndHashes>> {
        if let Some((_, chains)) = work.hashed.iter().find(|(known, _)| known == scheme) {
            return chains.clone();
        }

        let chains: Vec<_> = prompt.chains(scheme).into_iter().map(Arc::new).collect();
        if self.stage != HashSchemeStage::Unusual {
            work.hashed.push((scheme.clone(), chains.clone()));
        }
        chains
    }

    fn search_by_keys(
        &self,
        prepared: &PreparedPrompt,
        work: &mut PromptSearchProgress,
        slice: &mut TimeSliceResult,
    ) {
        let keys = work
            .keys
            .get_or_insert_with(|| Arc::new(self.keys_of(prepared)));
        if !self
            .asked
            .updates
            .may_concern(keys, work.searched[self.stage as usize])
        {
            return;
        }

        if let PreparedPrompt::Tokens(prompt) = prepared {
            self.answer_with_hashes(self.link_prompt(prompt), keys, slice);
        }
        self.answer(keys, None, slice);
    }

    /// An answer without hashes repairs nothing. But a parent that is found by its key has known
    /// tokens, so one search settles whether any scheme fits its publisher.
    fn answer_with_hashes(
        &self,
        mut prompt: PromptToLink<'_>,
        keys: &PromptKeysAndHashes,
        slice: &mut TimeSliceResult,
    ) {
        let space = &self.asked.space;
        let unproven_depth = || self.content.questions().unproven_depth(space, keys);
        let Some(depth) = unproven_depth() else {
            return;
        };
        let tokens = depth * space.block_size as usize + usize::from(space.lookahead());
        prompt.tokens = prompt.tokens.get(..tokens).unwrap_or(prompt.tokens);

        let mut unusual = self.unusual_schemes();
        unusual.retain(|scheme| depth * scheme.hashes_per_block() as usize <= HASHES_AT_ONCE_MAX);
        for scheme in self.likely_schemes().into_iter().chain(unusual) {
            for chain in prompt.chains(&scheme) {
                self.answer(&Arc::new(chain), Some(&scheme), slice);
            }
            if slice.schemes.contains(&scheme) && unproven_depth().is_none() {
                return;
            }
        }
        self.content
            .questions()
            .note_mismatches(&self.asked, keys, depth);
    }

    fn keys_of(&self, prepared: &PreparedPrompt) -> PromptKeysAndHashes {
        let space = &self.asked.space;
        match prepared {
            PreparedPrompt::Tokens(prompt) => self.link_prompt(prompt).keys_only(),
            // An answer by keys confirms all of them. A caller's keys need not be one prompt's, unless
            // this scorer chains them itself.
            PreparedPrompt::Keys(list) => {
                let mut keys = Vec::new();
                if space.profile == Profile::Content && list.form == KeyForm::Local {
                    fill_from_keys(space, list, &mut keys);
                }
                PromptKeysAndHashes::new(keys, Vec::new())
            }
        }
    }

    fn link_prompt<'p>(&'p self, prompt: &'p TokenPrompt) -> PromptToLink<'p> {
        PromptToLink {
            space: &self.asked.space,
            tokens: prompt.text.ids(),
            salt: prompt.extras.salt.as_ref(),
            items: &prompt.extras.items,
            adapters: &self.adapters,
            configured: self.configured,
        }
    }

    fn answer(
        &self,
        chain: &Arc<PromptKeysAndHashes>,
        scheme: Option<&HashScheme>,
        slice: &mut TimeSliceResult,
    ) {
        let found = self.content.questions().answer(&self.asked, chain, scheme);
        if found.is_empty() {
            return;
        }

        let scope = self.asked.space.scope();
        slice.schemes.extend(scheme.cloned());
        slice
            .answers
            .extend(found.into_iter().map(|(publisher, blocks)| FoundAncestors {
                store: self.store,
                publisher,
                scope,
                chain: Arc::clone(chain),
                blocks,
            }));
    }
}
