//! What clients and engines say to each other over HTTP: paths, headers, bodies, usage and errors.

mod body;
mod encoding;
mod headers;
mod model_name;
mod multimodal;
mod path;
mod refusal;
mod sse;
mod steering;
mod text;
mod transfer_bodies;
mod usage;

pub use body::{BodyError, BodyFields, Member, Turn};
pub use encoding::{BodyDecoder, BodyText, is_encoded, parse_body};
pub use headers::{CLIENT_HEADER, Headers};
pub use model_name::ModelNameRestorer;
pub use multimodal::{MEDIA_BYTES, text_bytes, with_hashed_media};
pub use path::{ApiPath, names_model, plain_path};
pub use refusal::{Immediate, RESERVE, Refused, RefusedKind};
pub use sse::Progress;
pub use steering::{CLAIM_HEADERS, Steering, control_headers, is_steering, steering_in};
pub use text::{truncated, truncated_to};
pub use transfer_bodies::{Bootstrap, TransferBodies};
pub use usage::{Usage, UsageTap};
