//! Encodes the sample of a cluster's cached block keys, from which other clusters estimate its cache
//! hits.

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

impl v1::PeerEngines {
    #[must_use]
    pub fn are_all_unheard(&self) -> bool {
        self.total > 0 && self.unheard >= self.total
    }

    /// Why matches may be missing, such as `2 of 8 engines not heard`. `None` if less than a tenth of the
    /// engines are unheard or being learned, because a large cluster always has a few.
    #[must_use]
    pub fn caveat(&self) -> Option<String> {
        let total = self.total;
        let lacking = u64::from(self.unheard) + u64::from(self.learning);
        if 10 * lacking < u64::from(total) {
            return None;
        }

        Some(match (self.unheard, self.learning) {
            (0, 0) => "no engine in its index".to_owned(),
            (unheard, 0) => format!("{unheard} of {total} engines not heard"),
            (0, learning) => format!("{learning} of {total} engines still being learned"),
            (unheard, learning) => {
                format!("{unheard} of {total} engines not heard and {learning} still being learned")
            }
        })
    }
}

fn is_within_limits(space: &v1::Space) -> bool {
    let lora_bytes = space.lora.as_ref().map_or(0, String::len);
    (1..=limits::BLOCK_SIZE).contains(&space.block_size)
        && space.model.len() <= limits::NAME_BYTES
        && lora_bytes <= limits::NAME_BYTES
}
