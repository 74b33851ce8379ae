//! The engines that are compared for one request. In a small pool these are all eligible ones.
//!
//! ```text
//!  drawn by chance ─────────┐
//!  were sent the prefix ────┼─▶ named to the scorer ─▶ with its best holders ─▶ pick
//!  were sent the adapter ───┤
//!  all of a role with few ──┘
//! ```
//! All eligible engines are named where a scorer's best holders may hide those of this pool, and
//! where the scorer is too old to find them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use proto_api::v1;
use router_cost::{AdapterId, BEST_HOLDERS, COMPARED_WHOLE_MAX, Policy};
use router_monitor::{Engine, EngineId, Roster};

use crate::filter::eligible::{Need, allowed, context_needed, eligible, eligible_for_prefill};
use crate::filter::eligible_sets::{EligibleSet, Group};
use crate::request::prompt_hashes::PromptHashes;
use crate::{Decider, ScoreError, ScorerRequest, SubsetEntry};
use router_openai::Refused;

/// Engines that are listed because this picker has sent them the prompt's prefix.
const SENT_MAX: usize = 8;

/// After the answer of an older scorer, so many questions name all engines at once.
const WHOLE_QUESTIONS: u32 = 1_000;

/// Engines that are remembered for one adapter, and the adapters. Clients choose their names.
const ADAPTER_USERS_MAX: usize = 4;
const ADAPTERS_MAX: usize = 16_384;

/// The engines that last got a request for each adapter, the newest first.
#[derive(Default)]
pub(crate) struct AdapterUsers(Mutex<BTreeMap<AdapterId, Vec<EngineId>>>);

impl AdapterUsers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<AdapterId, Vec<EngineId>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Shortlist<'a> {
    decider: &'a Decider,
    need: Need<'a>,
    listed: Mutex<Listed>,
}

#[derive(Default)]
struct Listed {
    /// `None` in a small pool.
    set: Option<Arc<EligibleSet>>,
    /// Of large groups. Some may not be eligible.
    engines: Vec<EngineId>,
    /// The conversation whose hash draws engines in place of chance.
    conversation: Option<u64>,
    /// All engines of large groups count as listed.
    is_whole: bool,
}

impl<'a> Shortlist<'a> {
    /// For a `conversation` that this picker does not remember, all pickers draw the same engines, and
    /// so break their ties alike.
    pub(crate) fn new(decider: &'a Decider, need: Need<'a>, conversation: Option<u64>) -> Self {
        Self {
            decider,
            need,
            listed: Mutex::new(Listed {
                conversation,
                ..Listed::default()
            }),
        }
    }

    /// The listed engines that are eligible now. Never empty.
    pub(crate) fn engines<'r>(
        &self,
        roster: &'r Arc<Roster>,
    ) -> Result<Vec<&'r Arc<Engine>>, Refused> {
        match self.set(roster)? {
            Some(set) => Ok(self.listed().of(&set.decode, roster)),
            None => eligible(&self.decider.engines, roster, self.need),
        }
    }

    pub(crate) fn prefill<'r>(&self, roster: &'r Arc<Roster>) -> Vec<&'r Arc<Engine>> {
        match self.set(roster) {
            Ok(Some(set)) => self.listed().of(&set.prefill, roster),
            Ok(None) | Err(_) => eligible_for_prefill(roster, self.need),
        }
    }

    /// The prefill engines that a scorer is asked about.
    pub(crate) fn asked_prefill<'r>(&self, roster: &'r Arc<Roster>) -> Vec<&'r Arc<Engine>> {
        match self.is_large() {
            true => self.prefill(roster),
            false => allowed(&roster.prefill, self.need.subset),
        }
    }

    /// Draws engines from a set that it has not seen yet.
    fn set(&self, roster: &Arc<Roster>) -> Result<Option<Arc<EligibleSet>>, Refused> {
        let (decider, mut listed) = (self.decider, self.listed());
        let known = listed.set.take();
        if roster.engines.len().max(roster.prefill.len()) <= COMPARED_WHOLE_MAX {
            return Ok(None);
        }
        let generation = decider.engines.generation();
        let set = match known {
            Some(set) if set.generation == generation && Arc::ptr_eq(&set.roster, roster) => set,
            _ => {
                let set = decider.eligible.get(&decider.engines, roster, self.need)?;
                listed
                    .conversation
                    .take_if(|hash| decider.memory.knows(*hash));
                listed.draw(&set, &decider.settings.policy);
                set
            }
        };
        Ok(Some(Arc::clone(listed.set.insert(set))))
    }

    /// The eligible engines, if only some of them are listed.
    pub(crate) fn large_set(&self) -> Option<Arc<EligibleSet>> {
        let set = self.listed().set.clone();
        set.filter(|set| set.large_groups().next().is_some())
    }

    pub(crate) fn is_large(&self) -> bool {
        self.large_set().is_some()
    }

    /// Visits the decode engines that are listed by now, which in a small pool are `all`.
    pub(crate) fn with_listed<T>(
        &self,
        all: &[&Arc<Engine>],
        visit: impl FnOnce(&[&Arc<Engine>]) -> T,
    ) -> T {
        match self.large_set() {
            Some(set) => visit(&self.listed().of(&set.decode, &set.roster)),
            None => visit(all),
        }
    }

    /// Eligible decode engines that are not listed.
    pub(crate) fn unlisted(&self) -> usize {
        let eligible = self.large_set().map_or(0, |set| set.decode.engines.len());
        eligible.saturating_sub(self.with_listed(&[], |listed| listed.len()))
    }

    /// Also draws by chance if another request of the conversation has come first, so that a burst
    /// spreads.
    pub(crate) fn add_sent(&self, prompt: &PromptHashes) {
        let Some(set) = self.large_set() else {
            return;
        };
        let memory = &self.decider.memory;
        let sent = memory.sent_to(prompt, SENT_MAX);
        let mut listed = self.listed();
        if listed
            .conversation
            .take_if(|hash| memory.knows(*hash))
            .is_some()
        {
            listed.draw(&set, &self.decider.settings.policy);
        }
        listed.add(sent);
    }

    /// Lists engines that are likely to have the adapter on their GPU.
    pub(crate) fn add_users_of(&self, adapter: Option<AdapterId>) {
        if let Some(adapter) = adapter.filter(|_| self.is_large()) {
            let users = self.decider.adapter_users.lock().get(&adapter).cloned();
            self.listed().add(users.unwrap_or_default());
        }
    }

    pub(crate) fn note_use(&self, adapter: Option<AdapterId>, engine: EngineId) {
        let Some(adapter) = adapter.filter(|_| self.is_large()) else {
            return;
        };
        let mut all = self.decider.adapter_users.lock();
        if all.len() >= ADAPTERS_MAX && !all.contains_key(&adapter) {
            all.clear();
        }
        let users = all.entry(adapter).or_default();
        users.retain(|user| *user != engine);
        users.truncate(ADAPTER_USERS_MAX - 1);
        users.insert(0, engine);
    }

    /// Lists all engines for a prompt that only some have room for.
    pub(crate) fn fit(&self, prompt_tokens: u32) {
        let context_min = self.large_set().and_then(|set| set.context_min);
        self.listed().is_whole |= context_min.is_some_and(|it| it < context_needed(prompt_tokens));
    }

    /// Asks a scorer, and lists the best holders that it names. In a large pool the question's
    /// candidates are set here.
    pub(crate) async fn score(
        &self,
        mut question: ScorerRequest,
        bytes: usize,
        deadline: Instant,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let Decider {
            scorers,
            whole_questions,
            ..
        } = self.decider;
        let Some(set) = self.large_set() else {
            return scorers.score(&question, bytes, deadline).await;
        };
        let left = whole_questions.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        let mut first = None;
        if left.is_err() && !self.listed().is_whole {
            question.candidates = self.names(&set);
            (question.request.best_holders, question.request.seed) =
                (BEST_HOLDERS as u32, rand::random());
            let mut response = scorers.score(&question, bytes, deadline).await?;
            if response.unlisted_blocks.is_none() {
                whole_questions.store(WHOLE_QUESTIONS, Relaxed);
            } else if self.add_holders(&set, &mut response) {
                return Ok(response);
            }
            (question.request.best_holders, question.request.seed) = (0, 0);
            first = Some(response);
        }
        self.listed().is_whole = true;
        question.candidates = self.names(&set);
        let whole = scorers.score(&question, bytes, deadline).await;
        whole.or_else(|error| first.ok_or(error))
    }

    fn names(&self, set: &EligibleSet) -> Vec<proto_api::Candidate> {
        let (decider, listed) = (self.decider, self.listed());
        let [decode, mut rest] = [&set.decode, &set.prefill].map(|it| listed.of(it, &set.roster));
        drop(listed);
        rest.extend(decider.drained_sources(&set.roster, self.need.subset));
        decider.names([&decode, &rest])
    }

    /// Returns false if holders that are not eligible may have taken the place of eligible ones.
    fn add_holders(&self, set: &EligibleSet, response: &mut v1::ScoreResponse) -> bool {
        let rows = response.endpoints.len();
        if let Some(cluster) = &self.decider.settings.cluster {
            response.endpoints.retain(|row| row.cluster == *cluster);
        }
        let (mut eligible, mut blocks) = (0, 0);
        for row in &response.endpoints {
            let Some(address) = SubsetEntry::parse(&row.address) else {
                continue;
            };
            let groups = [&set.decode, &set.prefill].into_iter();
            let engines: Vec<_> = groups.flat_map(|group| group.at(address)).collect();
            if !engines.is_empty() {
                (eligible, blocks) = (eligible + 1, blocks.max(row.matched_blocks));
            }
            if row.matched_blocks > 0 {
                self.listed().add(engines);
            }
        }
        let is_enough = eligible == rows || blocks >= response.unlisted_blocks();
        let by_text = response.by_text.as_deref_mut();
        is_enough && by_text.is_none_or(|by_text| self.add_holders(set, by_text))
    }

    fn listed(&self) -> MutexGuard<'_, Listed> {
        self.listed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Listed {
    fn draw(&mut self, set: &EligibleSet, limits: &Policy) {
        for group in set.large_groups() {
            let seed = self.conversation.unwrap_or_else(rand::random);
            self.add(group.draw(limits, seed));
        }
    }

    fn add(&mut self, engines: impl IntoIterator<Item = EngineId>) {
        for engine in engines {
            if !self.engines.contains(&engine) {
                self.engines.push(engine);
            }
        }
    }

    fn of<'r>(&self, group: &Group, roster: &'r Roster) -> Vec<&'r Arc<Engine>> {
        if self.is_whole || !group.is_large() {
            let all = group.engines.iter();
            return all.filter_map(|engine| roster.get(engine.id)).collect();
        }
        let listed = self.engines.iter().filter(|id| group.has(**id));
        listed.filter_map(|id| roster.get(*id)).collect()
    }
}
