//! A score request, from the bytes on the wire to a checked query, and its answer back to bytes.

pub(crate) mod candidate;
pub(crate) mod encoded_answer;
pub(crate) mod encoded_request;
pub(crate) mod encoding;
pub(crate) mod misplaced;
pub(crate) mod query;
mod request;
mod secret;
pub(crate) mod size_class;
pub(crate) mod token_ids;
mod varints;
pub(crate) mod weighted_tokens;
