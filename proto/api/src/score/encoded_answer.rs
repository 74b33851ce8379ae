//! Encodes a `ScoreResponse` quickly when many endpoints have the same score.
//!
//! A thousand engines that hold one system prompt have scores that differ only in their identity.
//! The other fields are encoded once for all of them, and copied. Protobuf allows fields in any
//! order.

use bytes::{Buf, BufMut};
use prost::{DecodeError, Message};

use crate::prost_internals::{DecodeContext, WireType, encode_key, encode_varint};
use crate::v1::{EndpointScore, ScoreResponse};

// The number of a field in `ScoreResponse`.
const ENDPOINTS: u32 = 6;

// The numbers of fields in `EndpointScore`.
const CLUSTER: u32 = 1;
const ADDRESS: u32 = 2;
const RANK: u32 = 3;
const INCARNATION: u32 = 10;
const LAST_EVENT_US: u32 = 13;

const USUAL_SCORE_BYTES: usize = 96;

/// The fields of an [`EndpointScore`] that differ among engines with the same match.
#[derive(Debug, Clone, Copy)]
pub struct EndpointScoreIdentity<'a> {
    pub cluster: &'a str,
    pub address: &'a str,
    pub rank: u32,
    pub incarnation: u64,
    pub last_event_us: u64,
}

/// On the wire, a [`ScoreResponse`].
#[derive(Debug, Default)]
pub struct EncodedScoreResponse {
    rest: ScoreResponse,
    endpoint_scores: Vec<u8>,
    /// Buffers for the two parts of an endpoint's score.
    shared: Vec<u8>,
    identity: Vec<u8>,
}

impl EncodedScoreResponse {
    /// Has room for so many further endpoint scores.
    #[must_use]
    pub fn with_capacity(rest: ScoreResponse, endpoint_scores: usize) -> Self {
        Self {
            rest,
            endpoint_scores: Vec::with_capacity(endpoint_scores * USUAL_SCORE_BYTES),
            shared: Vec::with_capacity(USUAL_SCORE_BYTES),
            identity: Vec::with_capacity(USUAL_SCORE_BYTES),
        }
    }

    /// Adds an endpoint score for each identity. `shared` has all other fields, and no identity.
    pub fn add_run<'a>(
        &mut self,
        shared: &EndpointScore,
        run: impl Iterator<Item = EndpointScoreIdentity<'a>>,
    ) {
        self.shared.clear();
        shared.encode_raw(&mut self.shared);

        for identity in run {
            self.identity.clear();
            identity.encode(&mut self.identity);

            encode_head(
                ENDPOINTS,
                self.identity.len() + self.shared.len(),
                &mut self.endpoint_scores,
            );
            self.endpoint_scores.extend_from_slice(&self.identity);
            self.endpoint_scores.extend_from_slice(&self.shared);
        }
    }
}

impl EndpointScoreIdentity<'_> {
    /// The endpoint's whole score.
    #[must_use]
    pub fn with(self, shared: EndpointScore) -> EndpointScore {
        EndpointScore {
            cluster: self.cluster.to_owned(),
            address: self.address.to_owned(),
            rank: self.rank,
            incarnation: self.incarnation,
            last_event_us: self.last_event_us,
            ..shared
        }
    }

    #[inline]
    fn encode(self, bytes: &mut Vec<u8>) {
        encode_text(CLUSTER, self.cluster, bytes);
        encode_text(ADDRESS, self.address, bytes);
        encode_number(RANK, self.rank.into(), bytes);
        encode_number(INCARNATION, self.incarnation, bytes);
        encode_number(LAST_EVENT_US, self.last_event_us, bytes);
    }
}

#[inline]
fn encode_head(field: u32, length: usize, bytes: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, bytes);
    encode_varint(length as u64, bytes);
}

#[inline]
fn encode_text(field: u32, text: &str, bytes: &mut Vec<u8>) {
    encode_head(field, text.len(), bytes);
    bytes.extend_from_slice(text.as_bytes());
}

#[inline]
fn encode_number(field: u32, number: u64, bytes: &mut Vec<u8>) {
    if number != 0 {
        encode_key(field, WireType::Varint, bytes);
        encode_varint(number, bytes);
    }
}

impl From<ScoreResponse> for EncodedScoreResponse {
    fn from(rest: ScoreResponse) -> Self {
        Self {
            rest,
            ..Self::default()
        }
    }
}

impl Message for EncodedScoreResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.rest.encode_raw(buf);
        buf.put_slice(&self.endpoint_scores);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.rest.merge_field(tag, wire_type, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        self.rest.encoded_len() + self.endpoint_scores.len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
