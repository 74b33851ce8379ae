//! Gets from engines the tokens that the scorer cannot make, and compares a sample of those that it can.

mod asking;
mod budget;
mod compare;
mod publishers;
mod selection;

pub(crate) use asking::{EngineQuery, EngineTokenizer, TokenNeed};
pub(crate) use budget::EngineBudget;
pub(crate) use compare::compare_tokens;
