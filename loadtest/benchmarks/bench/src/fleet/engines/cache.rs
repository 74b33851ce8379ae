//! An engine's KV cache on numbered blocks. The least recently used blocks are evicted first, and
//! the end of a prompt before its beginning. A hybrid model's states share the blocks, and are evicted
//! separately from its attention blocks.

use std::collections::VecDeque;

use super::turn_states::TurnStates;

/// The size of a state. Qwen3.5 has three groups of Mamba layers, and each takes a block.
const STATE_BLOCKS: u32 = 3;

/// The blocks that one sequence has freed, in the reverse order of their eviction.
struct FreedBlocks<'a> {
    /// Compared with `Cache::freed_by`: a block that was used again has left this list.
    number: u32,
    named: &'a [u32],
    unnamed: u32,
}

/// The blocks of one sequence.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Allocation {
    /// Leading blocks of the prompt.
    named: usize,
    /// Blocks that no other prompt can find: the prompt's incomplete end and the reply.
    unnamed: u32,
    /// After a preemption: the list with its unnamed blocks, and how many of them were whole.
    preempted: (u32, u32),
}

impl Allocation {
    pub(crate) fn blocks(self) -> u32 {
        self.named as u32 + self.unnamed
    }
}

pub(crate) struct Cache<'a> {
    capacity: u32,
    in_use: u32,
    /// Blocks that hold nothing.
    empty: u32,
    /// By block: the sequences that use it.
    users: Vec<u16>,
    /// By block: the list in which it was last freed; 0 if it was evicted or never freed.
    freed_by: Vec<u32>,
    freed: VecDeque<FreedBlocks<'a>>,
    lists: u32,
    /// With a hybrid model, by block: the list whose unnamed blocks got the state at its end; 0 if none did.
    state_lists: Option<Vec<u32>>,
    turn_states: TurnStates,
    /// With late events, by block: when it was last stored or evicted.
    changed_at: Option<Vec<f32>>,
    /// The time of the changes that follow.
    pub(crate) now: f32,
}

impl<'a> Cache<'a> {
    /// Like vLLM, it never uses one of its `capacity` blocks.
    pub(crate) fn new(capacity: u32, distinct_blocks: usize) -> Self {
        let capacity = capacity.saturating_sub(1);
        Self {
            capacity,
            in_use: 0,
            empty: capacity,
            users: vec![0; distinct_blocks],
            freed_by: vec![0; distinct_blocks],
            freed: VecDeque::new(),
            lists: 0,
            state_lists: None,
            turn_states: TurnStates::default(),
            changed_at: None,
            now: 0.0,
        }
    }

    /// From now on, a hit must end where [`Self::keep_states`] has kept a state.
    pub(crate) fn require_states(&mut self) {
        self.state_lists = Some(vec![0; self.users.len()]);
    }

    pub(crate) fn is_hybrid(&self) -> bool {
        self.state_lists.is_some()
    }

    /// From now on, [`Self::find_at`] can look into the past.
    pub(crate) fn note_changes(&mut self) {
        self.changed_at = Some(vec![f32::NEG_INFINITY; self.users.len()]);
    }

    pub(crate) fn usage(&self) -> f64 {
        f64::from(self.in_use) / f64::from(self.capacity)
    }

    /// The number of leading blocks that are cached. A cached block's parent is cached too.
    pub(crate) fn find(&self, prompt: &[u32]) -> usize {
        prompt.partition_point(|block| self.has(*block as usize))
    }

    /// As [`Self::find`] at an earlier time. A block that has changed twice since counts as changed once.
    pub(crate) fn find_at(&self, prompt: &[u32], time: f32) -> usize {
        let Some(changed_at) = &self.changed_at else {
            return self.find(prompt);
        };
        let had =
            |block: &&u32| self.has(**block as usize) != (changed_at[**block as usize] > time);
        prompt.iter().take_while(had).count()
    }

    /// The number of these cached blocks that a request need not compute.
    pub(crate) fn reusable(&self, cached: &[u32]) -> usize {
        if !self.is_hybrid() {
            return cached.len();
        }
        let last = cached.iter().rposition(|block| self.has_state(*block));
        last.map_or(0, |position| position + 1)
    }

    /// Keeps the states of a computed prompt as vLLM 0.36 does: at its hit, where it has left the cached
    /// attention blocks, and at its end. The first two are given as numbers of leading blocks.
    pub(crate) fn keep_states(&mut self, prompt: &[u32], hit_blocks: usize, shared_blocks: usize) {
        let Some(&end) = prompt.last().filter(|_| self.is_hybrid()) else {
            return;
        };
        let hit = prompt[..hit_blocks].last().copied();
        let branch = (shared_blocks > hit_blocks).then(|| prompt[shared_blocks - 1]);

        if let Some(superseded) = self.turn_states.add(hit, branch, end) {
            self.drop_state(superseded);
        }
        for block in hit.into_iter().chain(branch).chain([end]) {
            self.keep_state(block);
        }
    }

    /// Makes the state at the end of a block the most recently used one, unless running sequences leave
    /// no room for it.
    fn keep_state(&mut self, block: u32) {
        if self.in_use + STATE_BLOCKS > self.capacity {
            return;
        }
        self.drop_state(block);
        self.evict(STATE_BLOCKS);

        self.lists += 1;
        self.freed.push_back(FreedBlocks {
            number: self.lists,
            named: &[],
            unnamed: STATE_BLOCKS,
        });
        if let Some(lists) = &mut self.state_lists {
            lists[block as usize] = self.lists;
        }
    }

    fn drop_state(&mut self, block: u32) {
        if let Some(at) = self.state_position(block) {
            self.empty += std::mem::take(&mut self.freed[at].unnamed);
        }
    }

    fn has_state(&self, block: u32) -> bool {
        self.state_position(block)
            .is_some_and(|at| self.freed[at].unnamed == STATE_BLOCKS)
    }

    fn state_position(&self, block: u32) -> Option<usize> {
        self.position(self.state_lists.as_ref()?[block as usize])
    }

    /// Adds blocks that no sequence uses, or notes their use if it has them.
    pub(crate) fn store(&mut self, prompt: &'a [u32]) {
        let mut allocation = Allocation::default();
        if self.grow(&mut allocation, prompt, prompt.len() as u32) {
            self.free(&mut allocation, prompt);
        }
    }

    /// The blocks after the named ones that a preempted sequence finds again.
    pub(crate) fn find_preempted(&self, allocation: &Allocation) -> u32 {
        let (list, whole) = allocation.preempted;
        self.position(list)
            .map_or(0, |at| self.freed[at].unnamed.min(whole))
    }

    fn position(&self, list: u32) -> Option<usize> {
        Some(list.checked_sub(self.freed.front()?.number)? as usize)
    }

    fn has(&self, block: usize) -> bool {
        self.users[block] > 0 || self.freed_by[block] > 0
    }

    /// Whether a sequence of `blocks` blocks that begins with `prompt` has room beside the running ones.
    pub(crate) fn fits(&self, prompt: &[u32], blocks: u32) -> bool {
        let shared = prompt.partition_point(|block| self.users[*block as usize] > 0);
        self.in_use + blocks - shared as u32 <= self.capacity
    }

    /// Grows an allocation to `blocks` blocks, of which the prompt's first `named` can be found by
    /// others. False, and nothing changes, if there is no room.
    pub(crate) fn grow(&mut self, allocation: &mut Allocation, named: &[u32], blocks: u32) -> bool {
        let new = &named[allocation.named..];
        let shared = new.partition_point(|block| self.users[*block as usize] > 0);
        let in_use = self.in_use + blocks - allocation.blocks() - shared as u32;
        if in_use > self.capacity {
            return false;
        }
        let resumed = self.find_preempted(allocation);
        if let Some(at) = self.position(allocation.preempted.0) {
            self.freed[at].unnamed -= resumed;
        }
        let found = self.find(new);
        let written = i64::from(blocks - allocation.blocks() - resumed) - found as i64;
        if let Some(changed_at) = &mut self.changed_at {
            for block in &new[found..] {
                changed_at[*block as usize] = self.now;
            }
        }
        for block in new {
            self.users[*block as usize] += 1;
        }
        self.in_use = in_use;
        match u32::try_from(written) {
            Ok(written) => self.evict(written),
            Err(_) => self.empty += 1,
        }
        *allocation = Allocation {
            named: named.len(),
            unnamed: blocks - named.len() as u32,
            preempted: (0, 0),
        };
        true
    }

    pub(crate) fn free(&mut self, allocation: &mut Allocation, prompt: &'a [u32]) {
        let Allocation { named, unnamed, .. } = std::mem::take(allocation);
        self.lists += 1;
        for block in &prompt[..named] {
            let users = &mut self.users[*block as usize];
            *users -= 1;
            self.in_use -= u32::from(*users == 0);
            self.freed_by[*block as usize] = self.lists;
        }
        self.in_use -= unnamed;
        self.freed.push_back(FreedBlocks {
            number: self.lists,
            named: &prompt[..named],
            unnamed,
        });
    }

    /// Frees the blocks of a sequence that has computed `whole` of them and will go on.
    pub(crate) fn preempt(&mut self, allocation: &mut Allocation, prompt: &'a [u32], whole: u32) {
        let unnamed = whole.saturating_sub(allocation.named as u32);
        self.free(allocation, prompt);
        allocation.preempted = (self.lists, unnamed);
    }

    fn evict(&mut self, mut blocks: u32) {
        take(&mut self.empty, &mut blocks);
        while blocks > 0 {
            let oldest = self.freed.front_mut().expect("free blocks were counted");
            take(&mut oldest.unnamed, &mut blocks);
            while blocks > 0 {
                // Whoever has used a block since has used all blocks before it too.
                let is_listed = |(block, _): &(&u32, _)| {
                    let block = **block as usize;
                    self.users[block] == 0 && self.freed_by[block] == oldest.number
                };
                let Some((last, rest)) = oldest.named.split_last().filter(is_listed) else {
                    self.freed.pop_front();
                    break;
                };
                let last = *last as usize;
                self.freed_by[last] = 0;
                if let Some(changed_at) = &mut self.changed_at {
                    changed_at[last] = self.now;
                }
                oldest.named = rest;
                blocks -= 1;
            }
        }
    }
}

fn take(available: &mut u32, wanted: &mut u32) {
    let taken = (*available).min(*wanted);
    *available -= taken;
    *wanted -= taken;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hybrid_cache<'a>(usable_blocks: u32) -> Cache<'a> {
        let mut cache = Cache::new(usable_blocks + 1, 100);
        cache.require_states();
        cache
    }

    /// The cached attention blocks of a prompt, and its hit.
    fn held(cache: &Cache<'_>, prompt: &[u32]) -> (usize, usize) {
        let found = cache.find(prompt);
        (found, cache.reusable(&prompt[..found]))
    }

    fn compute<'a>(cache: &mut Cache<'a>, prompt: &'a [u32]) {
        let (shared, hit) = held(cache, prompt);
        let mut allocation = Allocation::default();
        assert!(cache.grow(&mut allocation, prompt, prompt.len() as u32));
        cache.keep_states(prompt, hit, shared);
        cache.free(&mut allocation, prompt);
    }

    #[test]
    fn hybrid_state_takes_memory_and_is_evicted_before_its_attention_blocks() {
        let mut cache = hybrid_cache(4 + 2 * STATE_BLOCKS);
        compute(&mut cache, &[0, 1]);
        compute(&mut cache, &[2, 3]);
        assert_eq!(held(&cache, &[0, 1]), (2, 2));

        cache.store(&[4]);

        assert_eq!(held(&cache, &[0, 1]), (2, 0));
        assert_eq!(held(&cache, &[2, 3]), (2, 2));
    }

    #[test]
    fn hybrid_chat_keeps_the_states_of_its_last_two_turns_and_of_a_shared_prefix() {
        let chat = [0, 1, 2, 3, 4, 5];
        let mut cache = hybrid_cache(100);
        compute(&mut cache, &[0, 9]);

        for blocks in 2..=chat.len() {
            compute(&mut cache, &chat[..blocks]);
        }

        let hits = [1, 2, 3, 4, 5, 6].map(|blocks| held(&cache, &chat[..blocks]).1);
        assert_eq!(hits, [1, 1, 1, 1, 5, 6]);
    }
}
