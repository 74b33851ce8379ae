//! Findings about an engine: its messages, its block sizes and its hashes.

use common_server::finding::FindingKind;
use proto_model::engine::sglang;
use proto_model::{
    EngineHash, FIRST_MEDIA_TOKEN, KeySpace, Medium, Profile, StoredBlock, opaque_local_hash,
};

use super::hash_check::{EngineHashVerifier, HashVerdict};
use super::hash_settings::HashComparison;
use super::{TranslateContext, Translator};
use crate::decode::{BlockStored, BlockWithTokens, ExtraKeys};
use crate::findings::FindingText;

impl Translator {
    pub(super) fn report_unreadable(
        &mut self,
        problem: &dyn std::error::Error,
        context: &TranslateContext,
    ) {
        self.unreadable += 1;
        self.report(FindingKind::Unreadable, context, || FindingText {
            seen: problem.to_string(),
            expected: "a msgpack batch of KV events".to_owned(),
            fix: "something else may be sent to this port, such as vLLM's encoder-cache events, which \
                     need a port of their own. Otherwise the format may be new: report the engine's version"
                .to_owned(),
        });
    }

    pub(super) fn report_too_old(&self, context: &TranslateContext) {
        self.report(FindingKind::EngineTooOld, context, || FindingText {
            seen: "blocks named by their own tokens alone, as by SGLang 0.5.5 and older".to_owned(),
            expected: "hashes that cover the whole prefix".to_owned(),
            fix: "upgrade SGLang to 0.5.6 or newer; until then nothing of this engine is indexed"
                .to_owned(),
        });
    }

    /// `was_short` says that offloaded blocks expired early before this message.
    pub(super) fn report_early_expiry(&self, was_short: bool, context: &TranslateContext) {
        let kind = FindingKind::ExpiredEarly;
        match self.offloaded.exceeded_share() {
            Some((medium, share)) => self.report(kind, context, || FindingText {
                seen: format!(
                    "more than {share} blocks on {medium} and no removal; the oldest are left out"
                ),
                expected: "memory to track these blocks for ingest.medium_lifetimes".to_owned(),
                fix: "raise ingest.offloaded_bytes, or shorten the lifetime".to_owned(),
            }),
            None if was_short => context.findings.clear(kind, &self.subject),
            None => {}
        }
    }

    /// Compares the block size with the configured one.
    pub(super) fn compare_block_size(&self, seen: u32, context: &TranslateContext) {
        let Some(expected) = self.model.block_size.filter(|expected| *expected != seen) else {
            return;
        };
        self.report(FindingKind::BlockSize, context, || FindingText {
            seen: format!("blocks of {seen} tokens"),
            expected: format!("blocks of {expected} tokens, as configured"),
            fix: format!(
                "start the engine with --block-size {expected}, or configure {seen} for the model"
            ),
        });
    }

    /// Compares the blocks' hashes with what the model's rules give.
    pub(super) fn check_hashes(
        &mut self,
        event: &BlockStored,
        blocks: &mut [StoredBlock],
        context: &TranslateContext,
    ) {
        let Some(check) = &mut self.check else {
            return;
        };
        let lora = self
            .model
            .adapter(event.lora_name.as_deref(), event.lora_id);
        let verdicts = check.check(event, lora.as_ref());
        if event.parent_block_hash.is_none() && verdicts.first() == Some(&HashVerdict::Match) {
            self.note_verified_hashes(context);
        }
        if event.medium == Medium::Gpu {
            self.compare_lookahead(event.lookahead_tokens.into(), context);
        }

        let metrics = &context.metrics.hash_checks;
        let hidden = event.extra_keys == ExtraKeys::NotPublished;
        let chunks = event.chunks().into_iter().flatten();
        for ((chunk, verdict), block) in chunks.zip(verdicts).zip(blocks) {
            match verdict {
                HashVerdict::Match => metrics.add("match", 1),
                HashVerdict::Unknown => metrics.add("unknown", 1),
                HashVerdict::Mismatch(expected) if hidden => {
                    // The engine hashed extra keys that its events do not show. Only the engine's
                    // hash tells this block from one without them.
                    metrics.add("hidden", 1);
                    block.local = opaque_local_hash(chunk.hash);
                    if self
                        .check
                        .as_ref()
                        .is_some_and(EngineHashVerifier::never_matched)
                        || self.has_other_settings(event, chunk, context)
                    {
                        self.report_mismatch(event, chunk, expected, context);
                    }
                }
                HashVerdict::Mismatch(expected) => {
                    metrics.add("mismatch", 1);
                    self.report_mismatch(event, chunk, expected, context);
                }
            }
        }
    }

    /// SGLang's hashes have no settings, so only first blocks are checked, until one matches.
    pub(super) fn check_sglang_hash(
        &mut self,
        hash: EngineHash,
        first_tokens: &[u32],
        context: &TranslateContext,
    ) {
        if !self.model.has_sglang_keys()
            || self.hashes_verified
            || first_tokens.iter().any(|token| *token >= FIRST_MEDIA_TOKEN)
        {
            return;
        }

        if sglang::first_page_hash(first_tokens) == hash {
            context.metrics.hash_checks.add("match", 1);
            self.note_verified_hashes(context);
        } else {
            context.metrics.hash_checks.add("mismatch", 1);
            self.report_other_hashes(context);
        }
    }

    /// One matching first block proves the settings. A later mismatch concerns only some prompts,
    /// such as those of one adapter, and must not cost the whole engine its trust.
    fn note_verified_hashes(&mut self, context: &TranslateContext) {
        if !self.hashes_verified {
            self.hashes_verified = true;
            context
                .findings
                .clear(FindingKind::OtherHashes, &self.subject);
        }
    }

    fn report_other_hashes(&self, context: &TranslateContext) {
        if self.hashes_verified || self.model.profile != Profile::Engine {
            return;
        }

        self.report(FindingKind::OtherHashes, context, || FindingText {
            seen: "block hashes that the model's settings do not give, so tokens find no block"
                .to_owned(),
            expected: "hashes that the profile engine can reproduce".to_owned(),
            fix: "for vLLM, give its hash settings in the model's section engine. For SGLang, \
                     set only server: sglang. The profile content works with any hashes"
                .to_owned(),
        });
    }

    /// Whether other settings explain a first block's hash, rather than a salt that the event does
    /// not show. Checked only until a first block has matched.
    fn has_other_settings(
        &self,
        event: &BlockStored,
        chunk: BlockWithTokens<'_>,
        context: &TranslateContext,
    ) -> bool {
        let is_first =
            event.parent_block_hash.is_none() && event.block_hashes.first() == Some(&chunk.hash);
        let is_seed_unproven = self
            .check
            .as_ref()
            .is_some_and(|check| !check.seed_is_proven());
        if !is_first || !is_seed_unproven {
            return false;
        }

        context
            .probe
            .explain(chunk.tokens, chunk.lookahead, chunk.hash)
            .is_some()
    }

    fn report_mismatch(
        &self,
        event: &BlockStored,
        chunk: BlockWithTokens<'_>,
        expected: EngineHash,
        context: &TranslateContext,
    ) {
        if event.lora_name.is_none() && event.lora_id.is_none() {
            self.report_other_hashes(context);
        }

        let BlockWithTokens { hash, tokens, .. } = chunk;
        let rules = self.model.hasher.as_ref().map(|hasher| hasher.rules());

        self.report(FindingKind::HashMismatch, context, || {
            let configured = rules.map_or_else(String::new, |rules| {
                let seed = rules.seed.as_deref().unwrap_or("unset");
                format!(
                    "{} with seed {seed}, vLLM {}",
                    rules.algorithm, rules.version
                )
            });

            // Only the hash of a prompt's first block can be recomputed with other settings.
            let fix = if sglang::first_page_hash(tokens) == hash {
                "the engine hashes as SGLang does: set the model's server to sglang, and remove its \
                 section engine"
                    .to_owned()
            } else if event.parent_block_hash.is_none()
                && let Some(uses) = context.probe.explain(tokens, chunk.lookahead, hash)
            {
                format!("the engine seems to run with {uses}; configure the same here")
            } else {
                "no usual setting gives this hash: compare the engine's PYTHONHASHSEED, \
                 --prefix-caching-hash-algo and version with this model's configuration. \
                 Nothing is wrong if the engine is older than vLLM 0.17.1 and every \
                 request has a cache_salt"
                    .to_owned()
            };

            FindingText {
                seen: format!("block hash {:#018x} of {} tokens", hash.0, tokens.len()),
                expected: format!("{:#018x} from {configured}", expected.0),
                fix,
            }
        });
    }

    /// If the engine hashes another number of tokens after each block than the rules say, profile
    /// `engine` would find none of its blocks.
    fn compare_lookahead(&self, seen: u32, context: &TranslateContext) {
        let Some(hasher) = &self.model.hasher else {
            return;
        };
        let expected = hasher.rules().lookahead_tokens;
        if expected == seen {
            return;
        }

        self.report_other_hashes(context);
        self.report(FindingKind::HashMismatch, context, || FindingText {
            seen: format!("block hashes that cover {seen} tokens after the block"),
            expected: format!("{expected}, as configured"),
            fix: format!("set engine.lookahead_tokens to {seen} for the model"),
        });
    }

    /// Two publishers that hash the same first block differently have different settings.
    pub(super) fn compare_first_block(
        &mut self,
        space: &KeySpace,
        StoredBlock { hash, local }: StoredBlock,
        tokens: &[u32],
        context: &TranslateContext,
    ) {
        let scope = space.scope().0;
        let mut first_blocks = context.first_blocks.lock();
        let other = first_blocks.note(scope, local, hash, &self.publisher);
        drop(first_blocks);

        let (publisher, other) = match other {
            None => return,
            Some(HashComparison::Same) => {
                if std::mem::take(&mut self.hashes_differ) {
                    context
                        .findings
                        .clear(FindingKind::HashesDiffer, &self.subject);
                }
                return;
            }
            Some(HashComparison::Different { publisher, hash }) => (publisher, hash),
        };

        self.hashes_differ = true;
        context.metrics.hash_checks.add("differs", 1);
        self.report(FindingKind::HashesDiffer, context, || {
            let uses = |hash| {
                let found = context.probe.explain(tokens, &[], hash);
                found.unwrap_or_else(|| "settings that are not among the usual".to_owned())
            };
            let consequence = match space.profile {
                Profile::Engine => "lookups miss one of them",
                Profile::Content => "profile content does not depend on it",
            };
            FindingText {
                seen: format!("block hash {:#018x} for a first block", hash.0),
                expected: format!("{:#018x}, as {publisher} names it", other.0),
                fix: format!(
                    "this one seems to use {}, the other {}; give all engines of the model the \
                     same PYTHONHASHSEED and --prefix-caching-hash-algo ({consequence})",
                    uses(hash),
                    uses(other),
                ),
            }
        });
    }

    pub(super) fn report(
        &self,
        kind: FindingKind,
        context: &TranslateContext,
        describe: impl FnOnce() -> FindingText,
    ) {
        context.findings.add(kind, &self.subject, describe);
    }
}
