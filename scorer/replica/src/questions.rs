//! Tracks a store's open learning questions, and this scorer's attempts to answer them. After
//! missed KV events, the store uses such a question to ask for a block's ancestors or position.
//! Scorers find the answers in prompts.
//!
//! Questions are found by key space, and then by hash or key. So a prompt costs one probe for each of
//! its blocks, however many publishers ask.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hashbrown::HashMap;
use proto_model::linking::{HashScheme, PromptKeysAndHashes};
use proto_model::{BlockKey, EngineHash, Extras, KeySpace, Profile, Publisher, Question};
use tokio::time::Instant;

/// Comparing a chain with up to this many new questions is faster than probing for each block.
const LATEST_MAX: usize = 8;

/// A question that stays open is answered again after this time, which doubles with each answer.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 6;

/// How long a mismatch spares a publisher's further questions the search among all schemes.
const MISMATCH_TTL: Duration = Duration::from_secs(600);

/// A publisher's slot in the directory, and the parent that it is asked about.
type QuestionId = (usize, EngineHash);

#[derive(Debug, Default)]
pub struct LearningQuestions {
    /// By slot. An entry outlasts its questions, and ends with the publisher.
    publishers: HashMap<usize, PublisherLearningQuestions>,
    /// Only those with open questions.
    spaces: BTreeMap<Arc<KeySpace>, KeySpaceLearningQuestions>,
    has_updates: bool,
}

#[derive(Debug)]
struct PublisherLearningQuestions {
    /// Its name in the store, whatever label it is listed under.
    name: Arc<Publisher>,
    open: HashMap<EngineHash, OpenLearningQuestion>,
    /// For blocks of one hash unit.
    scheme: Option<HashScheme>,
    /// The tokens that each of its hashes adds.
    unit: u32,
    /// When no scheme gave the hash of a block that was found by its key.
    base_mismatch_at: Option<Instant>,
    /// The same for an adapter's block, which may be due to the adapter alone.
    adapter_mismatch_at: Option<Instant>,
}

#[derive(Debug)]
struct OpenLearningQuestion {
    space: Arc<KeySpace>,
    key: Option<BlockKey>,
    /// As in [`Question`].
    blocks: u32,
    /// The version of its space's questions that it came with.
    version: QuestionsVersion,
    answers: u32,
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct KeySpaceLearningQuestions {
    by_hash: HashMap<EngineHash, Vec<QuestionId>>,
    by_key: HashMap<BlockKey, Vec<QuestionId>>,
    /// By the slot of each publisher that has a question here.
    attempts: HashMap<usize, LinkAttempts>,
    updates: NewestLearningQuestions,
    /// When the first answered question may be answered again.
    retry_at: Option<Instant>,
}

/// What was tried for one publisher in one key space, since its last answer with hashes.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkAttempts {
    open: usize,
    /// The open questions without a key, below which blocks are parked.
    keyless: usize,
    /// Since when there are such questions.
    pub keyless_since: Option<Instant>,
    /// The prompts that were hashed in every way that may fit.
    pub prompts_hashed: u32,
    pub prompts_without_tokens: u32,
}

/// Changes whenever a prompt may answer more in a key space than before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuestionsVersion {
    /// Grows each time that a space gets its first question.
    series: u64,
    changes: usize,
}

/// The newest questions of a key space.
#[derive(Debug, Clone)]
pub struct NewestLearningQuestions {
    pub version: QuestionsVersion,
    /// The last changes, as far back as each was one new question.
    latest: VecDeque<(EngineHash, Option<BlockKey>)>,
}

/// What a search needs to know of a key space's questions.
#[derive(Debug)]
pub struct SpaceQuestionSummary {
    pub space: Arc<KeySpace>,
    pub updates: NewestLearningQuestions,
    /// The schemes of the publishers that have questions here.
    pub proven: Vec<HashScheme>,
    pub has_unproven: bool,
    pub has_keys: bool,
}

/// A publisher with parked blocks in a key space.
#[derive(Debug)]
pub struct PublisherWithParkedBlocks {
    pub slot: usize,
    pub space: Arc<KeySpace>,
    pub attempts: LinkAttempts,
    pub scheme: Option<HashScheme>,
    /// Whether no scheme gave the hash of a base model's block whose tokens are known.
    pub has_mismatch: bool,
}

/// Following the store.
impl LearningQuestions {
    pub(crate) fn ask(&mut self, slot: usize, question: &Question) {
        let Question { parent, key, .. } = *question;
        self.close(slot, parent);
        self.has_updates = true;

        let space = match self.spaces.get_key_value(&question.space) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(question.space.clone()),
        };
        let of_space = self
            .spaces
            .entry(Arc::clone(&space))
            .or_insert_with(KeySpaceLearningQuestions::new);
        of_space.add((slot, parent), key);

        let publisher = self
            .publishers
            .entry(slot)
            .or_insert_with(|| PublisherLearningQuestions {
                name: Arc::new(question.publisher.clone()),
                open: HashMap::new(),
                scheme: None,
                unit: 0,
                base_mismatch_at: None,
                adapter_mismatch_at: None,
            });
        let open = OpenLearningQuestion {
            space,
            key,
            blocks: question.blocks,
            version: of_space.updates.version,
            answers: 0,
            retry_at: None,
        };
        publisher.open.insert(parent, open);
    }

    pub(crate) fn close(&mut self, slot: usize, parent: EngineHash) {
        let Some(publisher) = self.publishers.get_mut(&slot) else {
            return;
        };
        let Some(question) = publisher.open.remove(&parent) else {
            return;
        };
        if publisher.open.is_empty() {
            publisher.open.shrink_to_fit();
        }
        self.unlist((slot, parent), &question);
    }

    /// An engine may restart with other settings.
    pub(crate) fn forget_scheme(&mut self, slot: usize) {
        if let Some(publisher) = self.publishers.get_mut(&slot) {
            publisher.scheme = None;
            publisher.base_mismatch_at = None;
            publisher.adapter_mismatch_at = None;
        }
    }

    pub(crate) fn remove_publisher(&mut self, slot: usize) {
        if let Some(publisher) = self.publishers.remove(&slot) {
            for (parent, question) in publisher.open {
                self.unlist((slot, parent), &question);
            }
        }
    }

    fn unlist(&mut self, id: QuestionId, question: &OpenLearningQuestion) {
        if let Some(of_space) = self.spaces.get_mut(&question.space) {
            of_space.remove(id, question.key);
            if of_space.attempts.is_empty() {
                self.spaces.remove(&question.space);
            }
        }
    }

    /// Whether a question was asked since the last call.
    pub(crate) fn take_updates(&mut self) -> bool {
        std::mem::take(&mut self.has_updates)
    }

    pub fn is_empty(&self) -> bool {
        self.spaces.is_empty()
    }

    pub fn len(&self) -> usize {
        self.publishers.values().map(|asked| asked.open.len()).sum()
    }

    pub fn count_of(&self, slot: usize) -> usize {
        self.publishers
            .get(&slot)
            .map_or(0, |asked| asked.open.len())
    }
}

/// Answering.
impl LearningQuestions {
    /// The key spaces of a model and adapter that have open questions.
    pub fn spaces_of(&self, model: &str, lora: Option<&str>) -> Vec<SpaceQuestionSummary> {
        let mut found = Vec::new();
        for profile in [Profile::Content, Profile::Engine] {
            let first = KeySpace {
                profile,
                model: model.to_owned(),
                lora: lora.map(str::to_owned),
                block_size: 0,
                extras: Extras::Published,
            };
            for (space, of_space) in self.spaces.range::<KeySpace, _>(first..) {
                if space.profile != profile || space.model != model || space.lora.as_deref() != lora
                {
                    break;
                }
                found.push(self.describe(space, of_space));
            }
        }
        found
    }

    fn describe(
        &self,
        space: &Arc<KeySpace>,
        of_space: &KeySpaceLearningQuestions,
    ) -> SpaceQuestionSummary {
        let mut asked = SpaceQuestionSummary {
            space: Arc::clone(space),
            updates: of_space.updates.clone(),
            proven: Vec::new(),
            has_unproven: false,
            has_keys: !of_space.by_key.is_empty(),
        };
        for slot in of_space.attempts.keys() {
            match self.publishers[slot].scheme_in(space) {
                None => asked.has_unproven = true,
                Some(scheme) if asked.proven.contains(&scheme) => {}
                Some(scheme) => asked.proven.push(scheme),
            }
        }
        asked
    }

    /// The open questions about a prompt's blocks, each as its publisher's slot and the number of blocks up to
    /// its parent. They may be in any key space that has the keys of `space`.
    pub fn parents_among(&self, space: &KeySpace, keys: &[BlockKey]) -> Vec<(usize, usize)> {
        let scope = space.scope();
        let spaces = self.spaces.iter();
        spaces
            .filter(|(asked, _)| asked.scope() == scope)
            .flat_map(|(_, of_space)| listed_along(&of_space.by_key, keys))
            .map(|(depth, (slot, _))| (slot, depth))
            .collect()
    }

    /// Marks the questions along a chain as answered, and returns the blocks that each publisher needs.
    /// `scheme` is the one that gave the chain's hashes, if it has any.
    pub fn answer(
        &mut self,
        asked: &SpaceQuestionSummary,
        chain: &PromptKeysAndHashes,
        scheme: Option<&HashScheme>,
    ) -> Vec<(Arc<Publisher>, Range<usize>)> {
        let Some(of_space) = self.spaces.get_mut(&asked.space) else {
            return Vec::new();
        };

        let now = Instant::now();
        let mut needed = BTreeMap::new();
        for (depth, (slot, parent)) in of_space.along(chain) {
            let Some(publisher) = self.publishers.get_mut(&slot) else {
                continue;
            };
            let Some(question) = publisher.open.get_mut(&parent) else {
                continue;
            };

            // Hashes come first, and were not tried on a question that came during the search.
            if scheme.is_none() && question.version > asked.updates.version {
                continue;
            }
            if question.begin_answer(now) {
                let (_, blocks) = needed
                    .entry(slot)
                    .or_insert_with(|| (Arc::clone(&publisher.name), depth..depth));
                *blocks = blocks.start.min(question.first_block(depth))..depth;
            }
            of_space.retry_at = of_space.retry_at.into_iter().chain(question.retry_at).min();

            if let Some(scheme) = scheme {
                of_space.note_link(slot);
                if publisher.scheme_in(&asked.space).as_ref() != Some(scheme) {
                    publisher.unit = asked.space.block_size / scheme.hashes_per_block();
                    publisher.scheme = Some(scheme.with_unit(publisher.unit, publisher.unit));
                    of_space.updates.renew_all();
                }
            }
        }
        needed.into_values().collect()
    }

    /// The depth up to which a chain of keys has questions of publishers whose scheme is worth a search.
    pub fn unproven_depth(&self, space: &KeySpace, keys: &PromptKeysAndHashes) -> Option<usize> {
        let found = self.spaces.get(space)?.along(keys).into_iter();
        found
            .filter(|(_, (slot, _))| self.publishers[slot].is_worth_a_search(space))
            .map(|(depth, _)| depth)
            .max()
    }

    /// Notes that all schemes were tried on the first `depth` blocks of a chain of keys.
    pub fn note_mismatches(
        &mut self,
        asked: &SpaceQuestionSummary,
        keys: &PromptKeysAndHashes,
        depth: usize,
    ) {
        let Some(of_space) = self.spaces.get(&asked.space) else {
            return;
        };
        for (own_depth, (slot, parent)) in of_space.along(keys) {
            if own_depth <= depth
                && let Some(publisher) = self.publishers.get_mut(&slot)
                && publisher.scheme.is_none()
                && publisher.open[&parent].version <= asked.updates.version
            {
                match asked.space.lora {
                    None => publisher.base_mismatch_at = Some(Instant::now()),
                    Some(_) => publisher.adapter_mismatch_at = Some(Instant::now()),
                }
            }
        }
    }

    /// Counts a prompt for the publishers whose scheme is proven, or else for the others.
    pub fn note_hashed(&mut self, space: &KeySpace, is_proven: bool) {
        let Some(of_space) = self.spaces.get_mut(space) else {
            return;
        };
        for (slot, attempts) in &mut of_space.attempts {
            if self.publishers[slot].scheme.is_some() == is_proven {
                attempts.prompts_hashed = attempts.prompts_hashed.saturating_add(1);
            }
        }
    }

    pub fn note_without_tokens(&mut self, model: &str) {
        let spaces = self
            .spaces
            .iter_mut()
            .filter(|(space, _)| space.model == model);
        for attempts in spaces.flat_map(|(_, of_space)| of_space.attempts.values_mut()) {
            attempts.prompts_without_tokens = attempts.prompts_without_tokens.saturating_add(1);
        }
    }

    /// Makes the search start over in the spaces where an answer may have been lost.
    pub fn renew_overdue(&mut self) {
        let now = Instant::now();
        for of_space in self.spaces.values_mut() {
            if of_space.retry_at.take_if(|due| *due <= now).is_some() {
                of_space.updates.renew_all();
            }
        }
    }

    /// Whether a question is still open that this scorer has answered this many times.
    pub fn has_answered(&self, times: u32) -> bool {
        let mut open = self
            .publishers
            .values()
            .flat_map(|asked| asked.open.values());
        open.any(|question| question.answers >= times)
    }

    pub fn unlinked(&self) -> Vec<PublisherWithParkedBlocks> {
        let mut found = Vec::new();
        for (space, of_space) in &self.spaces {
            for (slot, attempts) in &of_space.attempts {
                let publisher = &self.publishers[slot];
                if attempts.keyless > 0 && space.anchor().is_none() {
                    found.push(PublisherWithParkedBlocks {
                        slot: *slot,
                        space: Arc::clone(space),
                        attempts: *attempts,
                        scheme: publisher.scheme.clone(),
                        has_mismatch: publisher.base_mismatch_at.is_some(),
                    });
                }
            }
        }
        found
    }
}

impl PublisherLearningQuestions {
    fn scheme_in(&self, space: &KeySpace) -> Option<HashScheme> {
        Some(self.scheme.as_ref()?.with_unit(self.unit, space.block_size))
    }

    fn is_worth_a_search(&self, space: &KeySpace) -> bool {
        let mismatch_at = match space.lora {
            None => self.base_mismatch_at,
            Some(_) => self.base_mismatch_at.max(self.adapter_mismatch_at),
        };
        self.scheme.is_none() && mismatch_at.is_none_or(|at| at.elapsed() >= MISMATCH_TTL)
    }
}

impl OpenLearningQuestion {
    /// Where the answer begins if the parent is at this depth.
    fn first_block(&self, depth: usize) -> usize {
        match self.blocks {
            0 => 0,
            blocks => depth.saturating_sub(blocks as usize),
        }
    }

    /// Returns `false` while an earlier answer may be on its way.
    fn begin_answer(&mut self, now: Instant) -> bool {
        if self.retry_at.is_some_and(|due| now < due) {
            return false;
        }
        self.retry_at = Some(now + RETRY_MIN * 2_u32.pow(self.answers.min(RETRY_DOUBLINGS_MAX)));
        self.answers = self.answers.saturating_add(1);
        true
    }
}

impl KeySpaceLearningQuestions {
    fn new() -> Self {
        static SERIES: AtomicU64 = AtomicU64::new(1);
        let version = QuestionsVersion {
            series: SERIES.fetch_add(1, Ordering::Relaxed),
            changes: 0,
        };
        Self {
            by_hash: HashMap::new(),
            by_key: HashMap::new(),
            attempts: HashMap::new(),
            updates: NewestLearningQuestions {
                version,
                latest: VecDeque::new(),
            },
            retry_at: None,
        }
    }

    fn add(&mut self, id: QuestionId, key: Option<BlockKey>) {
        let (slot, parent) = id;
        self.updates.add(parent, key);
        list_under(&mut self.by_hash, parent, id);

        let attempts = self.attempts.entry(slot).or_default();
        attempts.open += 1;
        if let Some(key) = key {
            list_under(&mut self.by_key, key, id);
        } else {
            attempts.keyless += 1;
            attempts.keyless_since.get_or_insert_with(Instant::now);
        }
    }

    fn remove(&mut self, id: QuestionId, key: Option<BlockKey>) {
        let (slot, parent) = id;
        unlist_under(&mut self.by_hash, &parent, id);
        let Some(attempts) = self.attempts.get_mut(&slot) else {
            return;
        };

        attempts.open -= 1;
        match key {
            Some(key) => unlist_under(&mut self.by_key, &key, id),
            None => attempts.keyless -= 1,
        }

        if attempts.open == 0 {
            self.attempts.remove(&slot);
        } else if attempts.keyless == 0 {
            *attempts = LinkAttempts {
                open: attempts.open,
                ..LinkAttempts::default()
            };
        }
    }

    fn note_link(&mut self, slot: usize) {
        if let Some(attempts) = self.attempts.get_mut(&slot) {
            attempts.prompts_hashed = 0;
            attempts.prompts_without_tokens = 0;
        }
    }

    /// The questions about a chain's blocks, by ascending depth. See [`PromptKeysAndHashes::depth_of`].
    fn along(&self, chain: &PromptKeysAndHashes) -> Vec<(usize, QuestionId)> {
        if chain.hashes.is_empty() {
            listed_along(&self.by_key, &chain.keys)
        } else {
            listed_along(&self.by_hash, &chain.hashes)
        }
    }
}

impl NewestLearningQuestions {
    /// Whether a chain that was searched at `searched` may answer a question of this version.
    pub fn may_concern(&self, chain: &PromptKeysAndHashes, searched: QuestionsVersion) -> bool {
        let mut new = self.version.changes;
        if searched.series == self.version.series {
            new -= searched.changes;
        }

        let mut latest = self.latest.iter().rev().take(new);
        new > self.latest.len()
            || latest.any(|(parent, key)| chain.depth_of(*parent, *key).is_some())
    }

    fn add(&mut self, parent: EngineHash, key: Option<BlockKey>) {
        if self.latest.len() == LATEST_MAX {
            self.latest.pop_front();
        }
        self.latest.push_back((parent, key));
        self.version.changes += 1;
    }

    /// Makes all open questions count as new.
    fn renew_all(&mut self) {
        self.latest.clear();
        self.version.changes += 1;
    }
}

fn list_under<K: Hash + Eq>(lists: &mut HashMap<K, Vec<QuestionId>>, block: K, id: QuestionId) {
    let list = lists.entry(block).or_insert_with(|| Vec::with_capacity(1));
    list.push(id);
}

fn unlist_under<K: Hash + Eq>(lists: &mut HashMap<K, Vec<QuestionId>>, block: &K, id: QuestionId) {
    if let Some(list) = lists.get_mut(block) {
        list.retain(|other| *other != id);
        if list.is_empty() {
            lists.remove(block);
        }
    }
}

fn listed_along<K: Hash + Eq>(
    lists: &HashMap<K, Vec<QuestionId>>,
    blocks: &[K],
) -> Vec<(usize, QuestionId)> {
    let mut found = Vec::new();
    for (block, depth) in blocks.iter().zip(1..) {
        if let Some(list) = lists.get(block) {
            found.extend(list.iter().map(|id| (depth, *id)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proto_model::Rank;

    use super::*;

    fn question(slot: usize, parent: u64) -> Question {
        Question {
            publisher: Publisher {
                endpoint: "a/10.0.0.1".parse().unwrap(),
                rank: Rank(slot as u32),
            },
            parent: EngineHash(parent),
            space: KeySpace {
                profile: Profile::Content,
                model: "m".to_owned(),
                lora: None,
                block_size: 16,
                extras: Extras::Published,
            },
            key: parent.is_multiple_of(2).then_some(BlockKey(parent)),
            blocks: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn missing_parent_lookup_returns_the_longest_prefix_per_publisher_with_backoff() {
        let mut questions = LearningQuestions::default();
        for slot in 0..1000 {
            for parent in [1, 2, 100 + slot as u64] {
                questions.ask(slot, &question(slot, parent));
            }
        }

        let space = questions.spaces_of("m", None).remove(0);
        let chain =
            PromptKeysAndHashes::new(vec![BlockKey(0); 3], (1..=3).map(EngineHash).collect());
        let mut answer = || questions.answer(&space, &chain, Some(&HashScheme::Sglang));
        let depths: Vec<_> = answer().into_iter().map(|(_, blocks)| blocks.end).collect();
        assert_eq!(depths, [2; 1000]);
        assert!(answer().is_empty());

        tokio::time::advance(RETRY_MIN).await;
        assert_eq!(answer().len(), 1000);
        tokio::time::advance(RETRY_MIN).await;
        assert!(answer().is_empty(), "the pause doubles");

        for slot in 0..1000 {
            questions.close(slot, EngineHash(2));
            questions.remove_publisher(slot);
        }
        assert!(questions.is_empty() && questions.publishers.is_empty());
    }
}
