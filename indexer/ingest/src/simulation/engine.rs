//! An engine that serves requests from its cache, and publishes one message for each step.
//!
//! `script` changes the cache directly instead, one event at a time.

mod cache;
mod hashes;
mod script;
mod wire;

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use proto_model::{BlockKey, EngineHash, Medium};

use self::cache::{Block, Cache, PinnedBlockSlot};
use self::hashes::BlockHasher;
use self::wire::{Event, StoredRun, payload, translated};
use super::design::EngineDesign;
use super::request::{BLOCK_TOKENS, Request, needed_blocks};
use crate::translate::pending::PendingMessage;

const RUNNING_MAX: usize = 3;

/// How long a step with a message takes.
const STEP_TIME: Duration = Duration::from_millis(100);

pub(super) struct Engine {
    pub(super) design: EngineDesign,
    /// Messages kept for replays; 0 without a replay socket.
    pub(super) kept: usize,
    /// Counts from 1.
    pub(super) incarnation: usize,
    /// The time of the next message, since the simulation began.
    pub(super) clock: Duration,
    hasher: BlockHasher,
    gpu: Cache,
    cpu: Cache,
    running: Vec<RunningEngineRequest>,
    /// The step that is under way.
    current: Step,
    published: Vec<Step>,
    /// No replay returns the messages before this one.
    first_replayable: usize,
}

#[derive(Default)]
struct Step {
    time: Duration,
    events: Vec<Event>,
    /// The copies that the step added, and those that it evicted.
    added: Vec<(Medium, BlockKey)>,
    evicted: Vec<(Medium, BlockKey)>,
}

struct RunningEngineRequest {
    request: Rc<Request>,
    hashes: Vec<EngineHash>,
    /// The blocks of full attention so far.
    chain: Vec<PinnedBlockSlot>,
    /// The blocks of the other group, each with its position.
    markers: Vec<(usize, PinnedBlockSlot)>,
    /// The lengths at which a sparse group keeps what a hit needs.
    checkpoints: [usize; 2],
    computed_blocks: usize,
}

impl Engine {
    pub(super) fn new(design: EngineDesign, kept: usize) -> Self {
        let (gpu_blocks, cpu_blocks) = match design {
            EngineDesign::CpuTier => (80, 240),
            EngineDesign::SparseWindow | EngineDesign::DenseWindow => (160, 0),
            EngineDesign::Mamba => (128, 0),
            _ => (100, 0),
        };
        Self {
            design,
            kept,
            incarnation: 1,
            clock: Duration::ZERO,
            hasher: BlockHasher::new(design),
            gpu: Cache::new(gpu_blocks),
            cpu: Cache::new(cpu_blocks),
            running: Vec::new(),
            current: Step::default(),
            published: Vec::new(),
            first_replayable: 0,
        }
    }

    /// Loses its cache and its messages.
    pub(super) fn restart(&mut self) {
        *self = Self {
            incarnation: self.incarnation + 1,
            clock: self.clock,
            ..Self::new(self.design, self.kept)
        };
    }

    pub(super) fn has_room(&self) -> bool {
        self.running.len() < RUNNING_MAX
    }

    /// Generates a block for each running request, and computes the new request's prompt. Returns
    /// the sequence of the step's message, if it has one.
    pub(super) fn step(&mut self, new: Option<Rc<Request>>) -> Option<usize> {
        for running in std::mem::take(&mut self.running) {
            self.decode(running);
        }
        if let Some(request) = new {
            self.prefill(request);
        }

        if self.current.events.is_empty() {
            return None;
        }
        let sequence = self.publish();
        self.clock += STEP_TIME;
        Some(sequence)
    }

    pub(super) fn payload(&self, sequence: usize) -> Vec<u8> {
        payload(self.design, &self.published[sequence])
    }

    /// What an ingestor makes of a scripted message, without the cost of MessagePack.
    pub(super) fn translated(&self, sequence: usize) -> PendingMessage {
        translated(sequence, &self.published[sequence])
    }

    /// Makes a message one without events.
    pub(super) fn drop_events(&mut self, sequence: usize) {
        self.published[sequence].events.clear();
    }

    pub(super) fn next_sequence(&self) -> usize {
        self.published.len()
    }

    pub(super) fn replayable(&self) -> Range<usize> {
        let end = self.next_sequence();
        end.saturating_sub(self.kept).max(self.first_replayable)..end
    }

    /// Drops the messages before `sequence` from the replay's buffer.
    pub(super) fn wrap_replay(&mut self, sequence: usize) {
        self.first_replayable = sequence;
    }

    pub(super) fn capacity(&self, medium: Medium) -> usize {
        self.cache(medium).capacity
    }

    pub(super) fn gpu_keys(&self) -> impl Iterator<Item = BlockKey> {
        self.gpu.keys()
    }

    fn cache(&self, medium: Medium) -> &Cache {
        if medium == Medium::Gpu {
            &self.gpu
        } else {
            &self.cpu
        }
    }

    pub(super) fn holds(&self, medium: Medium, key: BlockKey) -> bool {
        self.cache(medium).copies(key) > 0
    }

    /// Whether the engine held the block before it published this message.
    pub(super) fn held_before(&self, sequence: usize, medium: Medium, key: BlockKey) -> bool {
        let count = |copies: &[(Medium, BlockKey)]| {
            copies.iter().filter(|copy| **copy == (medium, key)).count()
        };
        let later = &self.published[sequence..];
        let added: usize = later.iter().map(|step| count(&step.added)).sum();
        let evicted: usize = later.iter().map(|step| count(&step.evicted)).sum();
        self.cache(medium).copies(key) + evicted > added
    }

    pub(super) fn hit(&self, request: &Request) -> usize {
        request.hit(self.design.group(), |medium, key| self.holds(medium, key))
    }

    /// How often the engine has replaced its largest tier.
    pub(super) fn turnovers(&self) -> f64 {
        let largest = if self.cpu.capacity > 0 {
            &self.cpu
        } else {
            &self.gpu
        };
        largest.evictions as f64 / largest.capacity as f64
    }

    /// Ends the current step, and returns the sequence of its message.
    fn publish(&mut self) -> usize {
        self.current.time = self.clock;
        self.published.push(std::mem::take(&mut self.current));
        self.published.len() - 1
    }

    fn prefill(&mut self, request: Rc<Request>) {
        let group = self.design.group();
        let is_on_gpu = |_, key| self.holds(Medium::Gpu, key);
        let hit = request.hit(group, is_on_gpu);
        let shared = request.hit(None, is_on_gpu);

        let mut reuse = |group, block| {
            self.gpu
                .reuse(request.key(group, block))
                .expect("it has hit")
        };
        let chain = (0..hit).map(|block| reuse(0, block)).collect();
        let mut markers = Vec::new();
        if let Some(group) = group {
            markers
                .extend(needed_blocks(group, hit).map(|block| (block, reuse(group.number, block))));
        }

        let mut running = RunningEngineRequest {
            hashes: self.hasher.hashes(&request),
            chain,
            markers,
            checkpoints: [shared, request.reusable_blocks()],
            computed_blocks: request.prompt_tokens / BLOCK_TOKENS,
            request,
        };
        if self.design == EngineDesign::ReportsReuse && self.next_sequence().is_multiple_of(3) {
            self.announce(&running, Medium::Gpu, 0, 0..hit);
        }
        self.store(&mut running);
        self.running.push(running);
    }

    fn decode(&mut self, mut running: RunningEngineRequest) {
        if let Some(group) = self.design.group() {
            let first_needed = needed_blocks(group, running.computed_blocks).start;
            let passed = running
                .markers
                .partition_point(|(block, _)| *block < first_needed);
            self.gpu
                .release(running.markers.drain(..passed).map(|(_, copy)| copy));
        }

        running.computed_blocks = running.hashes.len().min(running.computed_blocks + 1);
        let is_finished = running.computed_blocks == running.hashes.len();
        // SGLang stores a reply when it is complete.
        if is_finished || self.design != EngineDesign::Sglang {
            self.store(&mut running);
        }
        if !is_finished {
            return self.running.push(running);
        }

        if self.cpu.capacity > 0 {
            self.offload(&running);
        }
        self.gpu.release(running.chain.into_iter());
        self.gpu
            .release(running.markers.into_iter().map(|(_, copy)| copy));
    }

    /// Stores the computed blocks on the GPU. All evictions are announced before the stores.
    fn store(&mut self, running: &mut RunningEngineRequest) {
        // SGLang's tree has a block once. Where hits are announced, events cannot show a second copy.
        if matches!(
            self.design,
            EngineDesign::Sglang | EngineDesign::ReportsReuse
        ) {
            let keys = &running.request.keys[running.chain.len()..running.computed_blocks];
            running
                .chain
                .extend(keys.iter().map_while(|key| self.gpu.reuse(*key)));
        }

        let new = running.chain.len()..running.computed_blocks;
        for block in new.clone() {
            let copy = self.insert(running, Medium::Gpu, 0, block);
            running.chain.push(copy);
        }
        let Some(group) = self.design.group() else {
            return self.announce(running, Medium::Gpu, 0, new);
        };

        for block in new.clone() {
            if self.keeps(running, group.number, block) {
                let copy = self.insert(running, Medium::Gpu, group.number, block);
                running.markers.push((block, copy));
            }
        }
        self.announce(running, Medium::Gpu, 0, new.clone());
        self.announce(running, Medium::Gpu, group.number, new);
    }

    fn keeps(&self, running: &RunningEngineRequest, group: u16, block: usize) -> bool {
        match self.design.group() {
            Some(sparse) if sparse.number == group && self.design != EngineDesign::DenseWindow => {
                let mut checkpoints = running.checkpoints.iter();
                checkpoints.any(|length| needed_blocks(sparse, *length).contains(&block))
            }
            _ => true,
        }
    }

    fn offload(&mut self, running: &RunningEngineRequest) {
        let keys = &running.request.keys;
        let mut chain: Vec<_> = keys.iter().map_while(|key| self.cpu.reuse(*key)).collect();

        let new = chain.len()..keys.len();
        for block in new.clone() {
            chain.push(self.insert(running, Medium::Cpu, 0, block));
        }
        self.announce(running, Medium::Cpu, 0, new);
        self.cpu.release(chain.into_iter());
    }

    fn insert(
        &mut self,
        running: &RunningEngineRequest,
        medium: Medium,
        group: u16,
        block: usize,
    ) -> PinnedBlockSlot {
        let block = Block {
            key: running.request.key(group, block),
            hash: running.hashes[block],
            group,
        };
        let cache = if medium == Medium::Gpu {
            &mut self.gpu
        } else {
            &mut self.cpu
        };
        let (copy, evicted) = cache.insert(block);

        self.current.added.push((medium, block.key));
        if let Some(evicted) = evicted {
            self.current.note_eviction(medium, evicted);
        }
        copy
    }

    fn announce(
        &mut self,
        running: &RunningEngineRequest,
        medium: Medium,
        group: u16,
        blocks: Range<usize>,
    ) {
        if blocks.is_empty() {
            return;
        }

        let kept = blocks
            .clone()
            .filter(|block| self.keeps(running, group, *block));
        let hashes = kept.map(|block| running.hashes[block]).collect();
        self.current.events.push(Event::Stored(StoredRun {
            medium,
            group,
            request: Rc::clone(&running.request),
            parent: running.hashes[..blocks.start].last().copied(),
            hashes,
            blocks,
        }));
    }
}

impl Step {
    fn note_eviction(&mut self, from: Medium, block: Block) {
        self.evicted.push((from, block.key));
        match self.events.last_mut() {
            Some(Event::Removed {
                medium,
                group,
                hashes,
            }) if (*medium, *group) == (from, block.group) => hashes.push(block.hash),
            _ => self.events.push(Event::Removed {
                medium: from,
                group: block.group,
                hashes: vec![block.hash],
            }),
        }
    }
}
