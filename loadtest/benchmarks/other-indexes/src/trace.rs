//! The block events and lookups of the benchmark, in a form common to all index implementations.

/// One block, by both names that indexes know it by.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Block {
    /// Hash of the block's own tokens.
    pub(crate) local: u64,
    /// Hash of everything up to the block's end.
    pub(crate) chained: u64,
}

/// A context, or a user's own part after a context.
#[derive(Debug)]
pub(crate) struct ContextOrUserBlocks {
    pub(crate) context: Option<usize>,
    pub(crate) blocks: Vec<Block>,
}

#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) endpoint: u32,
    pub(crate) act: BlockEventKind,
}

/// Blocks `from..to` of a part.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BlockEventKind {
    Stored {
        part: usize,
        from: u32,
        to: u32,
    },
    /// The last one first.
    Removed {
        part: usize,
        from: u32,
        to: u32,
    },
    /// The endpoint's engine began anew, with nothing.
    Restarted,
}

impl BlockEventKind {
    /// Blocks named.
    pub(crate) fn blocks(self) -> u64 {
        match self {
            Self::Stored { from, to, .. } | Self::Removed { from, to, .. } => u64::from(to - from),
            Self::Restarted => 0,
        }
    }
}

/// A prompt, and which endpoints hold how many blocks of it, by endpoint.
#[derive(Debug)]
pub(crate) struct LookupCase {
    pub(crate) part: usize,
    pub(crate) own_blocks: u32,
    pub(crate) answer: Vec<(u32, u32)>,
}

#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) endpoints: u32,
    pub(crate) block_size: u32,
    pub(crate) parts: Vec<ContextOrUserBlocks>,
    /// Stores only, until the caches are full.
    pub(crate) load: Vec<Event>,
    /// Stores, evictions, restarts.
    pub(crate) churn: Vec<Event>,
    pub(crate) questions: Vec<LookupCase>,
    /// (endpoint, block) pairs after the churn.
    pub(crate) memberships: u64,
    /// More of the same, for the writer beside the lookups.
    pub(crate) beside: Vec<Event>,
    /// Restarts of full endpoints.
    pub(crate) restarts: Vec<Event>,
}

impl Trace {
    pub(crate) fn blocks(&self, part: usize, from: u32, to: u32) -> &[Block] {
        &self.parts[part].blocks[from as usize..to as usize]
    }

    /// The chained hash of the block before position `at` of a part.
    pub(crate) fn before(&self, part: usize, at: u32) -> Option<u64> {
        let own = &self.parts[part];
        let before = match at.checked_sub(1) {
            Some(before) => own.blocks.get(before as usize),
            None => self.parts[own.context?].blocks.last(),
        };
        before.map(|block| block.chained)
    }

    /// All blocks of a question's prompt.
    pub(crate) fn prompt(&self, question: &LookupCase) -> impl Iterator<Item = &Block> {
        let own = &self.parts[question.part];
        let context = own.context.map_or(&[][..], |at| &self.parts[at].blocks);
        context
            .iter()
            .chain(&own.blocks[..question.own_blocks as usize])
    }
}
