//! An engine's configuration.

use super::timing::StepCostModel;

/// Which vLLM an engine is like, where versions differ. Both were compared with
/// recordings of real ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum VllmVersion {
    /// vLLM 0.10 with `--prefix-caching-hash-algo sha256_cbor_64bit`: a block's hash is the
    /// low 64 bits of SHA-256; events are arrays without extra keys; all freed blocks go to
    /// the end of the queue.
    #[value(name = "v0.10")]
    V0_10,
    /// vLLM 0.32: a block's hash is the whole SHA-256, its extra keys are
    /// tagged; events are maps with extra keys; freed blocks that hold no prefix are taken
    /// first.
    #[value(name = "v0.32")]
    V0_32,
}

impl VllmVersion {
    /// The answer of `/version`.
    pub fn version(self) -> &'static str {
        match self {
            Self::V0_10 => "0.10.1.1",
            Self::V0_32 => "0.32.0",
        }
    }
}

/// Names and defaults are vLLM's.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// Tokens per block (`--block-size`).
    pub block_size: usize,
    /// Tokens that the KV cache has room for, whole blocks of them.
    pub kv_tokens: usize,
    /// Tokens that the CPU tier has room for (`OffloadingConnector`); 0: there is none.
    pub cpu_tokens: usize,
    /// The longest prompt and reply together (`--max-model-len`).
    pub max_model_len: usize,
    /// Requests that run at the same time (`--max-num-seqs`).
    pub max_num_seqs: usize,
    /// Adapters of the requests that run at the same time (`--max-loras`); 0: any number.
    pub max_loras: usize,
    /// Tokens that one step computes (`--max-num-batched-tokens`).
    pub max_num_batched_tokens: usize,
    /// Requests that may wait. vLLM has no such limit; a simulation needs one.
    pub max_waiting: usize,
    pub generation: VllmVersion,
    /// `PYTHONHASHSEED`. Without it vLLM 0.32 has its fixed default, and 0.10 has 42.
    pub hash_seed: Option<String>,
    /// Whether vLLM 0.32 hashes with `sha256_cbor` instead of its default, `sha256`.
    pub hashes_cbor: bool,
    pub calibration: StepCostModel,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            block_size: 64,
            kv_tokens: 307_328,
            cpu_tokens: 0,
            max_model_len: 262_144,
            max_num_seqs: 256,
            max_loras: 0,
            max_num_batched_tokens: 8_192,
            max_waiting: 65_536,
            generation: VllmVersion::V0_10,
            hash_seed: None,
            hashes_cbor: false,
            calibration: StepCostModel::PUBLISHED,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("{field} is 0; give at least 1")]
    Zero { field: &'static str },
    #[error("kv_tokens / block_size is {blocks} blocks; at most 4294967295 can be simulated")]
    TooManyBlocks { blocks: usize },
    #[error(
        "max_model_len ({max_model_len}) does not fit the cache: kv_tokens less one block that is \
         never used leaves {room} tokens"
    )]
    ModelTooLong { max_model_len: usize, room: usize },
}

impl EngineConfig {
    /// Blocks of the cache, including the one that is never used.
    pub fn blocks(&self) -> usize {
        self.kv_tokens / self.block_size.max(1)
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let numbers = [
            ("block_size", self.block_size),
            ("max_model_len", self.max_model_len),
            ("max_num_seqs", self.max_num_seqs),
            ("max_num_batched_tokens", self.max_num_batched_tokens),
            ("max_waiting", self.max_waiting),
        ];
        if let Some((field, _)) = numbers.into_iter().find(|(_, number)| *number == 0) {
            return Err(ConfigError::Zero { field });
        }
        let blocks = self.blocks();
        if u32::try_from(blocks).is_err() {
            return Err(ConfigError::TooManyBlocks { blocks });
        }
        let room = blocks.saturating_sub(1) * self.block_size;
        if self.max_model_len > room {
            return Err(ConfigError::ModelTooLong {
                max_model_len: self.max_model_len,
                room,
            });
        }
        Ok(())
    }
}
