//! The undocumented items of prost that our own encoders and decoders use.
//!
//! Any release of prost may change these items, so its version is pinned. Import them only through
//! this module, which then lists everything that an upgrade must check.

pub(crate) use prost::encoding::{
    DecodeContext, WireType, bool, decode_key, decode_varint, encode_key, encode_varint, message,
    skip_field, uint32, uint64,
};
