//! Asks engines to tokenize the prompts that the scorer cannot tokenize itself. For a sample of the
//! other prompts, it checks the scorer's token ids against an engine's.

mod asking;
mod budget;
mod compare;
mod publishers;
mod selection;

pub(crate) use asking::{EngineTokenizeJob, EngineTokenizeReason, EngineTokenizer};
pub(crate) use budget::TokenizeBudget;
pub(crate) use compare::compare_tokens;
