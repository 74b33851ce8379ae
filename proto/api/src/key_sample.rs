//! A cluster's sample of keys, as it travels between gateways and scorers.

use bytes::Bytes;
use prost::Message;
use proto_model::KeySpace;

use crate::{limits, names, v1};

impl v1::KeySample {
    #[must_use]
    pub fn encoded(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// `None` if the bytes are not a sample.
    #[must_use]
    pub fn decoded(bytes: Bytes) -> Option<Self> {
        Self::decode(bytes).ok()
    }

    /// Leaves out the spaces that this version cannot make keys in.
    pub fn key_spaces(&self) -> impl Iterator<Item = KeySpace> {
        self.spaces
            .iter()
            .filter(|space| is_within_limits(space))
            .filter_map(|space| names::space(space.clone()).ok())
    }
}

fn is_within_limits(space: &v1::Space) -> bool {
    let lora_bytes = space.lora.as_ref().map_or(0, String::len);
    (1..=limits::BLOCK_SIZE).contains(&space.block_size)
        && space.model.len() <= limits::NAME_BYTES
        && lora_bytes <= limits::NAME_BYTES
}
