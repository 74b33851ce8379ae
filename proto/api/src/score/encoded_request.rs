//! A `ScoreRequest` that has not been decoded, so that an overloaded scorer can refuse it cheaply.

use prost::bytes::{Buf, BufMut, Bytes};
use prost::{DecodeError, Message};

use crate::codec::{SCORE, check_lists};
use crate::failure::{Failure, FailureKind};
use crate::prost_internals::{DecodeContext, WireType, skip_field};
use crate::v1::ScoreRequest;

/// Only for the request of a call. As a field of another message it would stay empty.
#[derive(Default)]
pub struct EncodedScoreRequest(Bytes);

#[derive(Message)]
struct OnlyRequestId {
    #[prost(string, tag = "1")]
    request_id: String,
}

impl EncodedScoreRequest {
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Skips the other fields, which takes no longer for a long prompt.
    pub fn request_id(&self) -> Result<String, Failure> {
        let decoded = OnlyRequestId::decode(&self.0[..]).map_err(malformed)?;
        Ok(decoded.request_id)
    }

    /// Fails with `TooLarge` for a list beyond its limit, and with `InvalidArgument` for bytes that
    /// are no request.
    pub fn into_decoded(self) -> Result<ScoreRequest, Failure> {
        check_lists(&self.0, SCORE)?;
        ScoreRequest::decode(self.0).map_err(malformed)
    }
}

fn malformed(error: DecodeError) -> Failure {
    Failure::new(FailureKind::InvalidArgument, error.to_string())
}

impl Message for EncodedScoreRequest {
    fn merge(&mut self, mut buffer: impl Buf) -> Result<(), DecodeError> {
        self.0 = buffer.copy_to_bytes(buffer.remaining());
        Ok(())
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buffer, context)
    }

    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.0);
    }

    fn encoded_len(&self) -> usize {
        self.bytes()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
