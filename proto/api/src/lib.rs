//! The gRPC API in Rust: generated code, conversions to validated types, and the one place where
//! errors become status codes.
//!
//! Servers and clients share this crate. Input from a socket becomes a plain type ([`ScoreQuery`],
//! the vocabulary of `proto-model`) only through a validating `TryFrom`. Responses have no such
//! second type. They are the generated messages, which also serialize to the JSON of the HTTP API.

mod codec;
mod decision;
mod failure;
mod invalid;
mod json;
mod key_sample;
pub mod limits;
mod long_messages;
mod marks;
mod names;
mod news;
mod prost_internals;
mod routes;
mod score;
mod store;

pub use decision::DecisionCounter;
pub use decision::conversation::{
    conversation_label, label_of_conversation_id, label_of_conversation_name,
    label_of_conversation_opening,
};
pub use decision::fallback::FallbackReason;
pub use failure::{Failure, FailureKind};
pub use invalid::{InvalidQuery, InvalidResponse};
pub use long_messages::{SHORT_MESSAGE_BYTES, parse_message, read_message};
pub use marks::{PromptCheckpoint, PromptPart};
pub use routes::{
    DEFAULT_ROUTE_CAPACITY, InvalidRoute, RecordRoute, RemoveEndpoint, RouteEndpoint,
    RouteKindWithLimit,
};
pub use score::candidate::{Candidate, CandidateError, host_and_port};
pub use score::encoded_answer::{EncodedScoreResponse, EndpointScoreIdentity};
pub use score::encoded_request::EncodedScoreRequest;
pub use score::encoding::json_in_utf8;
pub use score::misplaced::MisplacedInputError;
pub use score::query::{Document, Estimation, Input, KeyForm, KeyList, ScoreQuery};
pub use score::size_class::{SIZE_CLASSES, size_class};
pub use score::weighted_tokens::SUSPECT_WEIGHT;
pub use store::batch::{AppendRequest, InvalidBatch};
pub use store::failure::StoreFailure;
pub use v1::{MediumWeights, PromptExtent, ReplicaState};

/// `kvatlas.v1`, as generated.
#[allow(
    clippy::all,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    reason = "generated"
)]
pub mod v1 {
    pub use crate::score::token_ids::TokenIds;
    pub use crate::store::changes::Changes;

    tonic::include_proto!("kvatlas.v1");
}

/// A server of `kvatlas.v1.Scorer` that takes an [`EncodedScoreRequest`] and gives an [`EncodedScoreResponse`].
#[allow(
    clippy::all,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    reason = "generated"
)]
pub mod encoded {
    tonic::include_proto!("encoded/kvatlas.v1");
}

/// llm-d's `indexer.v1`, as generated.
#[allow(
    clippy::all,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    reason = "generated"
)]
pub mod llmd {
    tonic::include_proto!("indexer.v1");
}

/// sgl-router's `kv_indexer.v1`, as generated.
#[allow(
    clippy::all,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    reason = "generated"
)]
pub mod sgl_router {
    tonic::include_proto!("kv_indexer.v1");
}

/// Every served `.proto` file, encoded, for the reflection service.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
