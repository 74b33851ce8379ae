//! The events, as engines name them.

use proto_model::{EngineHash, ExtraKey, Medium, TokenId};

/// `BlockStored`: a run of blocks, each the child of the one before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockStored {
    /// The blocks, first to last. May be fewer than the tokens fill (groups
    /// that keep only a window), or none at all.
    pub block_hashes: Vec<EngineHash>,
    /// The block before the first; `None` if the run starts a prompt.
    pub parent_block_hash: Option<EngineHash>,
    /// The tokens of the run; empty for placeholders of offload tiers.
    pub token_ids: Vec<TokenId>,
    /// Tokens per block; 0 for placeholders of offload tiers.
    pub block_size: u32,
    /// The LoRA adapter's number, where the engine gives one.
    pub lora_id: Option<i64>,
    /// The LoRA adapter's name (vLLM 0.14.1 and later).
    pub lora_name: Option<String>,
    /// GPU if the engine names no medium.
    pub medium: Medium,
    /// What the blocks depend on besides their tokens.
    pub extra_keys: ExtraKeys,
    /// The KV-cache group (vLLM 0.20 and later).
    pub group_idx: Option<u16>,
    /// The group's kind of attention (vLLM 0.22 and later).
    pub spec_kind: Option<CacheSpecKind>,
    /// The group's window, in tokens.
    pub sliding_window: Option<u32>,
    /// How many tokens after a block the engine hashes with it; 0 unless it
    /// decodes speculatively in the EAGLE way (vLLM 0.33 and later, SGLang).
    pub lookahead_tokens: u8,
    /// Those tokens, `lookahead_tokens` for each block, first block first.
    pub lookahead_token_ids: Vec<TokenId>,
    /// Whether the event has a name or form that only SGLang uses. False for SGLang's plain stores
    /// on the GPU.
    pub by_sglang: bool,
    /// Whether the medium is spelled `cpu`, as by Mooncake's connector and `LMCacheConnectorV1`. vLLM's
    /// own connectors write `CPU`.
    pub by_external_cache: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockWithTokens<'a> {
    pub hash: EngineHash,
    pub tokens: &'a [TokenId],
    /// What the block depends on besides its tokens.
    pub extras: &'a [ExtraKey],
    /// The tokens after the block that its hash depends on too.
    pub lookahead: &'a [TokenId],
}

impl BlockStored {
    /// The blocks with all that their hashes depend on, first to last; `None`
    /// if the event does not say which tokens belong to which block.
    ///
    /// Hash `i` names tokens `i * block_size ..` only if there are exactly
    /// `block_hashes.len() * block_size` tokens. Groups that keep a window or
    /// skip blocks send more tokens than that, and placeholders none. A run
    /// with neither hashes nor tokens has no blocks.
    pub fn chunks(&self) -> Option<impl ExactSizeIterator<Item = BlockWithTokens<'_>>> {
        let blocks = self.block_hashes.len();
        let size = usize::try_from(self.block_size)
            .ok()
            .filter(|size| *size > 0)?;
        let ahead = usize::from(self.lookahead_tokens);
        let extras = match &self.extra_keys {
            ExtraKeys::Published(extras) => extras.as_slice(),
            ExtraKeys::NotPublished => &[],
        };

        if blocks.checked_mul(size)? != self.token_ids.len()
            || blocks.checked_mul(ahead)? != self.lookahead_token_ids.len()
            || !(extras.is_empty() || extras.len() == blocks)
        {
            return None;
        }

        let chunks = self
            .block_hashes
            .iter()
            .zip(self.token_ids.chunks_exact(size))
            .enumerate();
        Some(chunks.map(move |(index, (hash, tokens))| BlockWithTokens {
            hash: *hash,
            tokens,
            extras: extras.get(index).map_or(&[][..], Vec::as_slice),
            lookahead: &self.lookahead_token_ids[index * ahead..][..ahead],
        }))
    }
}

/// `BlockRemoved`: one physical copy of each block was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockRemoved {
    pub block_hashes: Vec<EngineHash>,
    /// GPU if the engine names no medium.
    pub medium: Medium,
    /// The KV-cache group (vLLM 0.20 and later).
    pub group_idx: Option<u16>,
    /// The group's kind of attention; vLLM leaves it out of removals.
    pub spec_kind: Option<CacheSpecKind>,
}

/// What the blocks of a run depend on besides their tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExtraKeys {
    /// Unknown: the block's hash may include a salt or an item that the event omits. This applies
    /// to vLLM before 0.17.1, and to copies off the GPU that vLLM's connectors announce.
    NotPublished,
    /// One list per block, in the engine's order; empty if no block has any.
    ///
    /// If the event names a LoRA adapter, the first key of a list is the
    /// adapter's name and not yet taken out.
    Published(Vec<Vec<ExtraKey>>),
}

/// The engine's name for the layers that a KV-cache group serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheSpecKind {
    FullAttention,
    MlaAttention,
    SinkFullAttention,
    SlidingWindow,
    SlidingWindowMla,
    Mamba,
    ChunkedLocalAttention,
    EncoderOnlyAttention,
    CrossAttention,
    Other(String),
}

impl CacheSpecKind {
    /// Whether a group of this kind holds every block of a prefix, so that its
    /// blocks say how much of a prompt is cached. False for unknown kinds.
    #[must_use]
    pub fn is_prefix_complete(&self) -> bool {
        matches!(
            self,
            Self::FullAttention | Self::MlaAttention | Self::SinkFullAttention
        )
    }

    pub(super) fn from_text(text: &str) -> Self {
        match text {
            "full_attention" => Self::FullAttention,
            "mla_attention" => Self::MlaAttention,
            "sink_full_attention" => Self::SinkFullAttention,
            "sliding_window" => Self::SlidingWindow,
            "sliding_window_mla" => Self::SlidingWindowMla,
            "mamba" => Self::Mamba,
            "chunked_local_attention" => Self::ChunkedLocalAttention,
            "encoder_only_attention" => Self::EncoderOnlyAttention,
            "cross_attention" => Self::CrossAttention,
            other => Self::Other(other.to_owned()),
        }
    }
}
