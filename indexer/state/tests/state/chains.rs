//! Seeded events about long chains of blocks: branches, holes, copies, twins and conflicts.

use proto_model::*;

use crate::support::{block, events, message};

/// The numbers of [`crate::support::spaces`] that hold blocks, by how often they are used.
const BLOCK_SPACES: [u16; 6] = [0, 0, 0, 0, 1, 2];
const MARKER_SPACE: u16 = 3;
const MARKER_GROUP: u16 = 5;

/// One engine. Its seed also decides whether it has further media and groups.
pub(crate) struct ChainEngine {
    random: u64,
    sequence: u64,
    media: usize,
    groups: usize,
    longest_stretch: usize,
    prompts_max: usize,
    prompts: Vec<Prompt>,
}

#[derive(Clone)]
struct Prompt {
    space: u16,
    blocks: Vec<StoredBlock>,
}

impl ChainEngine {
    pub(crate) fn new(seed: u64, prompts_max: usize) -> Self {
        Self {
            random: seed,
            sequence: 0,
            media: [1, 2, 4][seed as usize % 3],
            groups: [1, 1, 1, 3][seed as usize % 4],
            longest_stretch: [150, 70, 20, 9, 4][seed as usize % 5],
            prompts_max,
            prompts: Vec::new(),
        }
    }

    pub(crate) fn next_command(&mut self, publisher: u32) -> Command {
        let mut changes = Vec::new();
        for _ in 0..=self.below(3) {
            changes.push(self.next_change());
        }
        if self.prompts.len() > self.prompts_max {
            changes.extend(self.evict_prompt());
        }

        let message = message(self.sequence, self.sequence + 1, changes);
        self.sequence += 1;
        events(publisher, vec![message])
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(1);
        (scramble(scramble(self.random)) % bound as u64) as usize
    }

    fn next_change(&mut self) -> Change {
        if self.prompts.is_empty() {
            return self.branch();
        }
        match self.below(1000) {
            0..250 => self.branch(),
            250..450 => self.decode(),
            450..530 => self.twin(),
            530..610 => self.store_again(),
            610..700 => self.store_by_hash(),
            700..997 => self.remove(),
            997 => Change::Cleared {
                medium: Some(self.medium()),
            },
            _ => Change::GroupExcluded {
                group: 1 + self.below(3) as u16,
            },
        }
    }

    /// A new prompt, often with the beginning of another one.
    fn branch(&mut self) -> Change {
        let mut prompt = Prompt {
            space: BLOCK_SPACES[self.below(BLOCK_SPACES.len())],
            blocks: Vec::new(),
        };
        if !self.prompts.is_empty() && self.below(4) > 0 {
            prompt = self.some_prompt();
            prompt.blocks.truncate(self.below(prompt.blocks.len() + 1));
        }

        let count = 1 + self.below(self.longest_stretch);
        self.extend(prompt, count)
    }

    fn decode(&mut self) -> Change {
        let index = self.below(self.prompts.len());
        let prompt = self.prompts.remove(index);
        let count = 1 + self.below(2);
        self.extend(prompt, count)
    }

    /// With few contents, prompts often meet blocks that are held already.
    fn extend(&mut self, mut prompt: Prompt, count: usize) -> Change {
        let start = prompt.blocks.len();
        for _ in 0..count {
            let root = u64::from(prompt.space);
            let parent = prompt.blocks.last().map_or(root, |parent| parent.hash.0);
            let local = self.below(6) as u64;
            let hash = scramble(scramble(parent) ^ local);
            prompt.blocks.push(block(hash, local));
        }

        let change = self.stored(&prompt, start..prompt.blocks.len());
        self.prompts.push(prompt);
        change
    }

    /// The content of another prompt, with other hashes from some block on.
    fn twin(&mut self) -> Change {
        let mut prompt = self.some_prompt();
        let range = self.range_of(&prompt);
        let salt = self.below(3) as u64;

        prompt.blocks.truncate(range.end);
        for block in &mut prompt.blocks[range.clone()] {
            block.hash.0 = scramble(block.hash.0 ^ salt);
        }

        let change = self.stored(&prompt, range);
        self.prompts.push(prompt);
        change
    }

    /// Sometimes with other content, or with one hash twice.
    fn store_again(&mut self) -> Change {
        let mut prompt = self.some_prompt();
        let range = self.range_of(&prompt);
        match self.below(12) {
            0 => prompt.blocks[range.start].local.0 += 1,
            1 => prompt.blocks[range.end - 1].hash = prompt.blocks[range.start].hash,
            _ => {}
        }
        self.stored(&prompt, range)
    }

    fn store_by_hash(&mut self) -> Change {
        let prompt = self.some_prompt();
        let range = self.range_of(&prompt);
        let is_marker = self.below(2) == 0;
        Change::StoredByHash {
            medium: self.medium(),
            group: if is_marker {
                MARKER_GROUP
            } else {
                self.group()
            },
            space: if is_marker {
                MARKER_SPACE
            } else {
                prompt.space
            },
            hashes: hashes_of(&prompt.blocks[range]),
        }
    }

    fn remove(&mut self) -> Change {
        let prompt = self.some_prompt();
        let range = self.range_of(&prompt);
        let mut hashes = hashes_of(&prompt.blocks[range]);
        match self.below(8) {
            0..4 => hashes.reverse(),
            4 => hashes.retain(|hash| hash.0 % 3 > 0),
            5 => hashes.sort_unstable(),
            6 => hashes.push(hashes[0]),
            _ => {}
        }

        let is_marker = self.below(8) == 0;
        Change::Removed {
            medium: self.medium(),
            group: if is_marker {
                MARKER_GROUP
            } else {
                self.group()
            },
            hashes,
        }
    }

    /// Removes one copy of the oldest prompt from each medium and group.
    fn evict_prompt(&mut self) -> Vec<Change> {
        let mut hashes = hashes_of(&self.prompts.remove(0).blocks);
        hashes.reverse();

        let mut changes = Vec::new();
        for medium in Medium::ALL.into_iter().take(self.media) {
            for group in (0..self.groups as u16).chain([MARKER_GROUP]) {
                changes.push(Change::Removed {
                    medium,
                    group,
                    hashes: hashes.clone(),
                });
            }
        }
        changes
    }

    fn stored(&mut self, prompt: &Prompt, range: std::ops::Range<usize>) -> Change {
        let parent = prompt.blocks[..range.start].last();
        Change::Stored {
            space: prompt.space,
            medium: self.medium(),
            group: self.group(),
            parent: parent.map(|parent| parent.hash),
            blocks: prompt.blocks[range].to_vec(),
        }
    }

    fn some_prompt(&mut self) -> Prompt {
        let index = self.below(self.prompts.len());
        self.prompts[index].clone()
    }

    /// At least one block, and often the prompt's tail.
    fn range_of(&mut self, prompt: &Prompt) -> std::ops::Range<usize> {
        let length = prompt.blocks.len();
        let end = match self.below(2) {
            0 => length,
            _ => 1 + self.below(length),
        };
        let count = 1 + self.below(end.min(self.longest_stretch));
        end - count..end
    }

    fn medium(&mut self) -> Medium {
        match self.below(2) {
            0 => Medium::Gpu,
            _ => Medium::ALL[self.below(self.media)],
        }
    }

    fn group(&mut self) -> u16 {
        self.below(self.groups) as u16
    }
}

fn hashes_of(blocks: &[StoredBlock]) -> Vec<EngineHash> {
    blocks.iter().map(|block| block.hash).collect()
}

fn scramble(value: u64) -> u64 {
    let product = (value ^ 0x5555).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product ^ product >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) ^ product >> 32
}
