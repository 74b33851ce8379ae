//! The updates that replicas of a router exchange through the scorers, such as their requests in
//! flight. The `.proto` files call them news.

use bytes::Bytes;
use prost::Message;

use crate::v1;

impl v1::PickerNews {
    #[must_use]
    pub fn encoded(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// The reverse of [`encoded`](Self::encoded).
    #[must_use]
    pub fn decoded(encoded: Bytes) -> Option<Self> {
        Self::decode(encoded).ok()
    }
}
