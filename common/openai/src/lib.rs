//! Parses and rewrites the HTTP requests and responses of inference APIs: OpenAI's, and the similar
//! ones of Anthropic, Ollama, vLLM and SGLang. The crate knows nothing of endpoints or routing
//! decisions.
//!
//! In the order in which a request meets them:
//!
//! | step | types | module |
//! |---|---|---|
//! | classify the path, keep the headers | [`ApiPath`], [`Headers`] | `request`, `headers` |
//! | decompress the body | [`BodyDecoder`] | `encoding` |
//! | check what the client tells an engine | [`SteeringFields`], [`connecting_field_in`] | `request` |
//! | set a field that the client must not choose | [`with_member`] | `request` |
//! | read the fields for the decision | [`BodyFields`] | `request` |
//! | hash the prompt's text | [`PromptHashes`] | `prompt_hashes` |
//! | refuse the request | [`Refused`], [`RefusalResponse`] | `refusal` |
//! | rewrite the body for a KV transfer | [`TransferBodyBuilder`] | `transfer_bodies` |
//! | add the prefill engine's part to the response | [`PrefillResponseFields`], [`Joiner`] | `response` |
//! | follow the response | [`ResponseTap`], [`ChunkProgressSignal`], [`ModelNameRestorer`], [`ObjectIdSuffixer`] | `response` |
//! | judge its end | [`End`] | `response` |

mod encoding;
mod headers;
mod prompt_hashes;
mod refusal;
mod request;
mod response;
mod text;
mod transfer_bodies;

pub use encoding::{BodyDecoder, BodyText, has_unknown_coding, is_encoded, parse_body};
pub use headers::{CLIENT_HEADER, Headers};
pub use prompt_hashes::{PrefixHash, PromptHashes, PromptSource, STEP_PARTS, without_ignored};
pub use refusal::{RESERVE, RefusalResponse, Refused, RefusedKind};
pub use request::body::{BodyError, BodyFields, BodyMemberName, ChatMessageSpan};
pub use request::connecting::connecting_field_in;
pub use request::lenient::is_object;
pub use request::member::with_member;
pub use request::multimodal::{
    BYTES_PER_TOKEN, MULTIMODAL_ITEM_BYTES, MultimodalItemPlace, MultimodalItemWithUuid,
    text_bytes, with_hashed_multimodal_data,
};
pub use request::path::{ApiPath, names_model, plain_path};
pub use request::steering::{
    CLAIM_HEADERS, SteeringFields, control_headers, is_steering, steering_in,
};
pub use response::end::{End, ResponseFault};
pub use response::first_events::{ChunkProgressSignal, is_abort_without_output};
pub use response::halves::{Joiner, PREFILL_BYTES_MAX, PrefillResponseFields, TooLongToJoin};
pub use response::model_name::ModelNameRestorer;
pub use response::object_ids::ObjectIdSuffixer;
pub use response::sse::has_only_comments;
pub use response::tap::ResponseTap;
pub use response::usage::Usage;
pub use text::{truncated, truncated_to};
pub use transfer_bodies::{
    SglangBootstrapAddress, TransferBodyBuilder, TransferId, sglang_refusal_of_path,
};
