//! The fields of answers whose JSON is not their plain value. `build.rs` says which field uses which
//! function.

use serde::{Serialize, Serializer};

use crate::v1;

/// Gives an enum its names, and a function that writes a field of it by name.
macro_rules! names {
    ($write:ident, $kind:ty, $($variant:ident => $name:literal),+) => {
        impl $kind {
            /// The name in JSON and in tables.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }
        }

        pub(crate) fn $write<S: Serializer>(number: &i32, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_str(<$kind>::try_from(*number).unwrap_or_default().as_str())
        }
    };
}

names!(trust, v1::Trust, Unspecified => "unknown", Estimated => "estimated", Suspect => "suspect",
    Partial => "partial", Exact => "exact");
names!(trust_reason, v1::TrustReason, Unspecified => "unknown", SharedName => "shared_name", Stale => "stale",
    Unheard => "unheard", LostEvents => "lost_events", IndexFull => "index_full",
    OtherTokens => "other_tokens", UnknownGroup => "unknown_group", MissingGroup => "missing_group",
    MissedEvents => "missed_events", UpperBound => "upper_bound", Learning => "learning",
    WholeBlocks => "whole_blocks", Learned => "learned", TooManyBlocks => "too_many_blocks",
    UnreportedBlocks => "unreported_blocks", OtherHashes => "other_hashes",
    WaitingChunks => "waiting_chunks", UnreportedRemovals => "unreported_removals",
    ReplacedAdapter => "replaced_adapter");
names!(phase, v1::LearningPhase, Unspecified => "unknown", Checking => "checking", Linking => "linking",
    Done => "done");
names!(profile, v1::Profile, Unspecified => "unknown", Content => "content", Engine => "engine",
    Text => "text");
names!(state, v1::ReplicaState, Unspecified => "unknown", Starting => "starting", Live => "live",
    Stale => "stale");
names!(peer_state, v1::PeerState, Unspecified => "unknown", Starting => "starting", Live => "live",
    Lost => "lost", Unheard => "unheard");
names!(extent, v1::PromptExtent, Unspecified => "whole", Whole => "whole", UntilMedia => "until_media",
    FirstPrompt => "first_prompt");
names!(obstacle, v1::prefix_trace::Obstacle, Unspecified => "none", PromptLogprobs => "prompt_logprobs",
    Truncated => "truncated", SeveralPrompts => "several_prompts");

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) fn null_if_zero<S: Serializer>(count: &u32, to: S) -> Result<S::Ok, S::Error> {
    (*count > 0).then_some(count).serialize(to)
}

/// Writes a hash as text, because many languages read JSON numbers exactly only up to 2^53.
pub(crate) fn hexadecimal<S: Serializer>(hash: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("{hash:#018x}"))
}

#[derive(Serialize)]
struct JsonBlockKey(#[serde(serialize_with = "hexadecimal")] u64);

pub(crate) fn optional_key<S: Serializer>(key: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    key.map(JsonBlockKey).serialize(to)
}

pub(crate) fn keys<S: Serializer>(keys: &[u64], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(keys.iter().copied().map(JsonBlockKey))
}
