//! Findings about events of an offload tier that are left out.

use common_server::finding::FindingKind;

use super::hashed::StoreEventAttributes;
use super::{TranslateContext, Translator};
use crate::decode::{EventError, InvalidTierEvent};
use crate::findings::FindingText;

const REPORT: &str = "report the connector and its version, or set models[].gpu_only";

/// Why a tier's store cannot be indexed.
#[derive(Debug, Clone, Copy)]
pub(super) enum TierProblem {
    TokenCount,
    UnnamedParent,
    UnknownGroup,
    OtherLayout,
    ChunksOfHybridModel,
    TooManySizes,
    StorageWithoutKeys,
}

impl Translator {
    pub(super) fn report_odd_store(
        &self,
        kind: &StoreEventAttributes,
        problem: TierProblem,
        context: &TranslateContext,
    ) {
        self.report(FindingKind::OddTier, context, || problem.describe(kind));
    }

    pub(super) fn report_invalid_event(
        &self,
        error: &EventError,
        tier: InvalidTierEvent,
        context: &TranslateContext,
    ) {
        self.report(FindingKind::OddTier, context, || {
            let effect = match tier.medium {
                None => "a cache tier is not indexed".to_owned(),
                Some(medium) if tier.is_store => format!("the {medium} tier sent an invalid store"),
                Some(medium) => {
                    format!("the {medium} tier's blocks were dropped after an invalid event")
                }
            };
            description(
                format!("{effect}: {error}"),
                "KV events as vLLM or SGLang define them",
                REPORT,
            )
        });
    }
}

impl TierProblem {
    fn describe(self, kind: &StoreEventAttributes) -> FindingText {
        let size = kind.block_size;
        let group = kind.group.number;

        let (blocks, expected, fix) = match self {
            Self::TokenCount => (
                format!("blocks of {size} tokens with another number of tokens or extra keys"),
                "one whole block for each hash",
                REPORT,
            ),
            Self::UnnamedParent => (
                "chunks below the parent 0, as LMCache does where it continues a prompt".to_owned(),
                "the parent's hash, or a chunk hash that reveals it",
                "leave LMCache's pre_caching_hash_algorithm at builtin, or use LMCacheMPConnector",
            ),
            Self::UnknownGroup => (
                format!("blocks in KV-cache group {group}"),
                "a group that the GPU's events have named",
                REPORT,
            ),
            Self::OtherLayout => (
                format!("blocks of {size} tokens that do not fit KV-cache group {group}"),
                "the kind of attention, block size and lookahead that the group has on the GPU",
                REPORT,
            ),
            Self::ChunksOfHybridModel => (
                format!("chunks of {size} tokens for a hybrid model, as LMCache does"),
                "events for each KV-cache group, which show the stored windows and states",
                "such chunks are not supported; use vLLM's OffloadingConnector, or set models[].gpu_only",
            ),
            Self::TooManySizes => (
                format!("chunks of {size} tokens after several other sizes"),
                "one chunk size",
                REPORT,
            ),
            Self::StorageWithoutKeys => (
                "blocks without tokens or an engine, as llm-d's storage backend does".to_owned(),
                "a model with the block key profile engine and a block_size",
                "configure both, or use vLLM's own fs tier, which replaces that backend",
            ),
        };
        let seen = format!("the {} tier announces {blocks}", kind.medium);
        description(seen, expected, fix)
    }
}

fn description(seen: String, expected: &str, fix: &str) -> FindingText {
    FindingText {
        seen,
        expected: expected.to_owned(),
        fix: format!("{fix}. These events are left out, and other tiers are not affected"),
    }
}
