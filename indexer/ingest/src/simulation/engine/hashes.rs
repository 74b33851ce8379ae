//! The hashes by which an engine names its blocks. The tests of `proto-model` compare these functions
//! with real engines.

use proto_model::engine::{BlockHashExtras, EngineHasher, HashAlgorithm, HashRules};
use proto_model::linking::HashScheme;
use proto_model::{EngineHash, ExtraKeyRef};

use crate::simulation::design::EngineDesign;
use crate::simulation::request::{BLOCK_TOKENS, Request};

pub(super) enum BlockHasher {
    Vllm(EngineHasher),
    Sglang,
}

impl BlockHasher {
    pub(super) fn new(design: EngineDesign) -> Self {
        if design == EngineDesign::Sglang {
            return Self::Sglang;
        }
        let seed = (!design.is_linkable()).then(|| "2718281828".to_owned());
        let rules = HashRules::new(HashAlgorithm::Sha256, seed, None);
        Self::Vllm(EngineHasher::new(rules).expect("valid rules"))
    }

    /// One for each full block of the prompt and the reply.
    pub(super) fn hashes(&self, request: &Request) -> Vec<EngineHash> {
        let Self::Vllm(hasher) = self else {
            let whole = request.link_prompt(request.tokens.len());
            return whole.chains(&HashScheme::Sglang).remove(0).hashes;
        };

        let adapter = request.extras.lora.as_ref();
        let salt = request
            .extras
            .salt
            .as_ref()
            .map(|salt| ExtraKeyRef::Text(salt.expose()));
        let mut extras = BlockHashExtras {
            lora: adapter.map(|lora| hasher.lora_key(lora).expect("it has a path")),
            keys: salt.as_slice(),
            lookahead: &[],
        };

        let mut chain = hasher.root();
        let mut hashes = Vec::new();
        for block in request.tokens.as_chunks::<BLOCK_TOKENS>().0 {
            hashes.push(chain.push(block, &extras));
            extras.keys = &[];
        }
        hashes
    }
}
