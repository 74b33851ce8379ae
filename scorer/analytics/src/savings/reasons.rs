//! The causes of computed tokens, the finer reasons within each cause, and their remedies.

use std::cmp::Reverse;
use std::time::Duration;

use proto_api::v1::Causes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheMissCategory {
    New,
    HeldElsewhere,
    Evicted,
    Changed,
    Rewritten,
    NotCacheable,
    NotIndexed,
    Unexplained,
}

/// A part of a cause that has a remedy of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheMissReason {
    New,
    BusyHolder,
    IneligibleHolder,
    OtherRank,
    OtherPrefill,
    NotFetched,
    SentElsewhere,
    Removed,
    EngineEnded,
    Tools,
    SystemText,
    Messages,
    Template,
    PromptLogprobs,
    Truncated,
    HybridState,
    PartialBlock,
    NotIndexed,
    Learning,
    NotCompared,
    NoEvents,
    SeveralPrompts,
    MissedHit,
    NoEvidence,
    /// This reason and the next come from the engines' counters, so no single request has them.
    NotReused,
    AmongOthers,
}

pub(super) struct ReasonText {
    pub(super) cause: CacheMissCategory,
    /// In JSON.
    pub(super) name: &'static str,
    /// Follows the cause's label. `None` if the label says all.
    pub(super) detail: Option<&'static str>,
    pub(super) remedy: &'static str,
}

impl CacheMissCategory {
    pub(super) const ALL: [Self; 8] = [
        Self::New,
        Self::HeldElsewhere,
        Self::Evicted,
        Self::Changed,
        Self::Rewritten,
        Self::NotCacheable,
        Self::NotIndexed,
        Self::Unexplained,
    ];

    /// In JSON and in metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::HeldElsewhere => "held_elsewhere",
            Self::Evicted => "evicted",
            Self::Changed => "changed",
            Self::Rewritten => "rewritten",
            Self::NotCacheable => "not_cacheable",
            Self::NotIndexed => "not_indexed",
            Self::Unexplained => "unexplained",
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::HeldElsewhere => "held by another engine",
            Self::Changed => "changed by the client",
            Self::Rewritten => "rewritten by the chat template",
            Self::NotCacheable => "not cacheable",
            Self::NotIndexed => "not in the index yet",
            Self::New | Self::Evicted | Self::Unexplained => self.name(),
        }
    }

    pub(super) fn tokens_in(self, causes: &Causes) -> u32 {
        match self {
            Self::New => causes.new,
            Self::HeldElsewhere => causes.held_elsewhere,
            Self::Evicted => causes.evicted,
            Self::Changed => causes.changed,
            Self::Rewritten => causes.rewritten,
            Self::NotCacheable => causes.not_cacheable,
            Self::NotIndexed => causes.not_indexed,
            Self::Unexplained => causes.unexplained,
        }
    }

    pub(super) fn reasons(self) -> impl Iterator<Item = CacheMissReason> {
        let all = CacheMissReason::ALL.into_iter();
        all.filter(move |reason| reason.text().cause == self)
    }
}

impl CacheMissReason {
    pub(super) const ALL: [Self; 26] = [
        Self::New,
        Self::BusyHolder,
        Self::IneligibleHolder,
        Self::OtherRank,
        Self::OtherPrefill,
        Self::NotFetched,
        Self::SentElsewhere,
        Self::Removed,
        Self::EngineEnded,
        Self::Tools,
        Self::SystemText,
        Self::Messages,
        Self::Template,
        Self::PromptLogprobs,
        Self::Truncated,
        Self::HybridState,
        Self::PartialBlock,
        Self::NotIndexed,
        Self::Learning,
        Self::NotCompared,
        Self::NoEvents,
        Self::SeveralPrompts,
        Self::MissedHit,
        Self::NoEvidence,
        Self::NotReused,
        Self::AmongOthers,
    ];

    pub(super) fn text(self) -> &'static ReasonText {
        match self {
            Self::New => &ReasonText {
                cause: CacheMissCategory::New,
                name: "new",
                detail: None,
                remedy: "These tokens cannot be cache hits. To reduce them, put the text that \
                         prompts share at their beginning.",
            },

            Self::BusyHolder => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "busy_holder",
                detail: None,
                remedy: "The engine with the prefix was too busy. Add engines. With KVAtlas's router, \
                    turn on --fetch first, so that engines fetch prefixes from each other.",
            },
            Self::IneligibleHolder => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "ineligible_holder",
                detail: Some("on an engine that could not take the request"),
                remedy: "The engine with the prefix was drained, failing, or no candidate for the \
                         request; `kvatlas pool` has its state. With --fetch, a drained engine \
                         still serves its prefixes as a P2P source.",
            },
            Self::OtherRank => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "other_rank",
                detail: Some("on another data-parallel rank"),
                remedy: "The engine chose the rank itself. Upgrade it if `kvatlas doctor` says so, \
                    or give each rank an address of its own.",
            },
            Self::OtherPrefill => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "other_prefill",
                detail: Some("on another prefill or decode engine"),
                remedy: "A prefill engine computes all that its own cache lacks. Add prefill \
                    engines if they are busy, or give them more cache, which the figures for more \
                    cache leave out. With a higher epp.prefill_threshold, decode engines continue \
                    their own conversations.",
            },
            Self::NotFetched => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "not_fetched",
                detail: Some("after a fetch that did not bring them"),
                remedy: "`kvatlas doctor` names the P2P sources whose KV transfers fail.",
            },
            Self::SentElsewhere => &ReasonText {
                cause: CacheMissCategory::HeldElsewhere,
                name: "sent_elsewhere",
                detail: Some("estimated from where the prefix was sent"),
                remedy: "That copy was not checked against KV events. If the engines are busy, add engines.",
            },

            Self::Removed => &ReasonText {
                cause: CacheMissCategory::Evicted,
                name: "removed",
                detail: None,
                remedy: "Give the engines more cache, such as a tier in CPU memory, or add engines.",
            },
            Self::EngineEnded => &ReasonText {
                cause: CacheMissCategory::Evicted,
                name: "engine_ended",
                detail: Some("with an engine that ended, was cut off, or cleared its cache"),
                remedy: "A larger cache would not have kept these. Restart engines less often, or \
                    offload their KV cache to storage that they share.",
            },

            Self::Tools => &ReasonText {
                cause: CacheMissCategory::Changed,
                name: "tools",
                detail: Some("in the tools"),
                remedy: "Send the same tools, in the same order, with every request.",
            },
            Self::SystemText => &ReasonText {
                cause: CacheMissCategory::Changed,
                name: "system_text",
                detail: Some("in the system prompt"),
                remedy: "Move what varies, such as a date or an id, from the system prompt to the \
                         last message.",
            },
            Self::Messages => &ReasonText {
                cause: CacheMissCategory::Changed,
                name: "messages",
                detail: Some("in messages or plain prompts"),
                remedy: "Only append to a conversation, and put variable text after fixed text. \
                         All text after an edit is computed again.",
            },

            Self::Template => &ReasonText {
                cause: CacheMissCategory::Rewritten,
                name: "template",
                detail: None,
                remedy: "The same messages became other tokens, which cannot be cache hits. If an \
                         agent adds system messages between turns, the engine may move them to \
                         the front: turn them off (CLAUDE_CODE_TOTAL_TOKENS_REMINDER=off), or pass \
                         a --chat-template that accepts them. If the template drops earlier \
                         reasoning, use a template or an option that keeps it. Send the same \
                         chat_template_kwargs in every turn.",
            },

            Self::PromptLogprobs => &ReasonText {
                cause: CacheMissCategory::NotCacheable,
                name: "prompt_logprobs",
                detail: Some("for the prompt's log probabilities"),
                remedy: "An engine skips its cache for prompt_logprobs, and for echo with log \
                    probabilities. Ask for them only where they are read.",
            },
            Self::Truncated => &ReasonText {
                cause: CacheMissCategory::NotCacheable,
                name: "truncated",
                detail: Some("because the prompt's beginning was cut off"),
                remedy: "With truncate_prompt_tokens, a growing prompt begins differently each \
                         time. Let the client shorten it rarely and in large steps.",
            },
            Self::HybridState => &ReasonText {
                cause: CacheMissCategory::NotCacheable,
                name: "hybrid_state",
                detail: Some("for lack of a hybrid model's Mamba state or sliding window"),
                remedy: "An engine held these attention blocks, but continues only where it has also \
                    kept a state or a window. It keeps one when a second prompt branches off there, \
                    so it computes a shared prefix twice. With sliding windows, vLLM's \
                    --prefix-cache-retention-interval 1024 avoids most of it, at little cost. Mamba \
                    models have no such setting. If conversations miss too, their states are evicted: \
                    give the engines more cache, or raise SGLang's --mamba-full-memory-ratio or \
                    --swa-full-tokens-ratio.",
            },
            Self::PartialBlock => &ReasonText {
                cause: CacheMissCategory::NotCacheable,
                name: "partial_block",
                detail: Some("sent before, but too few to fill a block"),
                remedy: "Engines reuse only whole blocks. With a Mamba model, vLLM's \
                    --prefix-match-unit 16 also lets a hit end where an earlier prompt ended. That \
                    helps conversations, and a shared prefix that is also sent as a prompt of its \
                    own. With other models, lower vLLM's --block-size or SGLang's --page-size.",
            },

            Self::NotIndexed => &ReasonText {
                cause: CacheMissCategory::NotIndexed,
                name: "not_indexed",
                detail: Some("sent before to another engine, whose cache KVAtlas was learning"),
                remedy: "KVAtlas started after that engine, or has missed some of its KV events. \
                    `kvatlas doctor` says how far the learning is, and what holds it up.",
            },

            Self::Learning => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "learning",
                detail: Some("sent before, while KVAtlas was learning the engine's cache"),
                remedy: "Only a complete index tells an eviction from other misses. `kvatlas doctor` \
                    says how far the learning is, and what holds it up.",
            },
            Self::NotCompared => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "not_compared",
                detail: Some("in prompts that were not compared"),
                remedy: "These requests were routed by load alone.",
            },
            Self::NoEvents => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "no_events",
                detail: Some("sent before, but not checked against KV events"),
                remedy: "Only exact KV events and the model's tokenizer tell an eviction from \
                         other misses, and only up to a prompt's first image. `kvatlas endpoints` \
                         shows which engines publish events, and `kvatlas doctor` names a \
                         missing tokenizer.",
            },
            Self::SeveralPrompts => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "several_prompts",
                detail: Some("in the later prompts of a completion"),
                remedy: "vLLM reports only the first prompt's hit, so these may have been cached. \
                    Send one prompt in each request.",
            },
            Self::MissedHit => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "missed_hit",
                detail: Some("although the engine's events listed them"),
                remedy: "`kvatlas doctor` says whether the engines render prompts differently, or \
                    events are lost. A full cache may also evict a prefix while its request waits.",
            },
            Self::NoEvidence => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "no_evidence",
                detail: Some("sent before, but not known to be evicted"),
                remedy: "This is usual for requests that arrive together, and for a while after a \
                    scorer or an engine has restarted.",
            },
            Self::NotReused => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "not_reused",
                detail: Some("sent before and not reused, according to the engines' metrics"),
                remedy: "The engines have most likely evicted them: give the engines more cache, or \
                    add engines. Restarts, a chat template that drops reasoning, engines without \
                    prefix caching, and a hybrid model's large blocks or missing states look the same.",
            },
            Self::AmongOthers => &ReasonText {
                cause: CacheMissCategory::Unexplained,
                name: "among_others",
                detail: Some("sent before, and perhaps not reused"),
                remedy: "The engines' metrics also count other requests, which may have had these \
                    misses instead. Engines report the hits of each request with \
                    --enable-prompt-tokens-details (vLLM) or --enable-cache-report (SGLang).",
            },
        }
    }
}

/// The causes of one request as lines of text, the largest first.
pub fn causes_in_words(causes: &Causes) -> Vec<String> {
    let mut kinds = CacheMissCategory::ALL.to_vec();
    kinds.retain(|kind| kind.tokens_in(causes) > 0);
    kinds.sort_by_key(|kind| Reverse(kind.tokens_in(causes)));

    let line = |kind: CacheMissCategory| {
        let mut line = format!(
            "{} tokens computed: {}",
            kind.tokens_in(causes),
            kind.label()
        );
        for detail in details_of(kind, causes) {
            line += &format!(", {detail}");
        }
        line
    };
    kinds.into_iter().map(line).collect()
}

fn details_of(kind: CacheMissCategory, causes: &Causes) -> Vec<String> {
    if let (CacheMissCategory::Changed, Some(part)) = (kind, &causes.changed_at) {
        return vec![format!("at {part}")];
    }

    let mut details: Vec<_> = kind
        .reasons()
        .map(CacheMissReason::text)
        .filter(|text| causes.reasons.iter().any(|name| name == text.name))
        .filter_map(|text| text.detail.map(str::to_owned))
        .collect();
    if let (CacheMissCategory::Evicted, Some(unused_ms)) = (kind, causes.unused_ms) {
        let unused = span(Duration::from_millis(unused_ms.into()));
        details.push(format!("last used {unused} before"));
    }
    details
}

/// A time in the unit that suits it.
pub fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..=119 => format!("{seconds} s"),
        seconds @ 120..=7199 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}
