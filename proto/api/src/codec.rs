//! The gRPC codec, which counts the lists of a request before it decodes them. An empty element has
//! two bytes on the wire, and up to 300 in memory.

use std::any::TypeId;
use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::long_messages::parse_message;
use crate::prost_internals::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use crate::{Failure, limits, llmd, v1};

/// A repeated field of strings or messages.
pub(crate) struct List {
    name: &'static str,
    tag: u32,
    limit: usize,
    /// The lists within the elements. Each limit applies to all elements together.
    within: &'static [List],
}

/// The elements so far, for each list of a message.
type Counts = [usize; 2];

pub(crate) const SCORE: &[List] = &[
    List::new("items", 10, limits::ITEMS),
    List::new("candidates", 11, limits::CANDIDATES),
];
const PICK: &[List] = &[
    List::new("candidates", 11, limits::CANDIDATES),
    List::new("regions", 17, limits::REGIONS),
];
const PICK_BATCH: &[List] = &[
    List {
        within: &[
            List::new("requests[].candidates", 11, limits::PICK_BATCH_NAMES),
            List::new("requests[].regions", 17, limits::PICK_BATCH_NAMES),
        ],
        ..List::new("requests", 1, limits::PICK_BATCH)
    },
    List::new("candidates", 2, limits::CANDIDATES),
];
const PICK_REPORTS: &[List] = &[List::new("reports", 1, limits::PICK_REPORTS)];
const ROUTE_REPORTS: &[List] = &[List::new("reports", 1, limits::ROUTE_REPORTS)];
const POD_SCORES: &[List] = &[List::new("pod_identifiers", 3, limits::CANDIDATES)];

impl List {
    const fn new(name: &'static str, tag: u32, limit: usize) -> Self {
        Self {
            name,
            tag,
            limit,
            within: &[],
        }
    }
}

/// `Score` decodes its request later, and `Append` has a limit on memory instead.
fn lists_of<M: 'static>() -> Option<&'static [List]> {
    let all = [
        (TypeId::of::<v1::PickRequest>(), PICK),
        (TypeId::of::<v1::PickBatchRequest>(), PICK_BATCH),
        (TypeId::of::<v1::PickReportRequest>(), PICK_REPORTS),
        (TypeId::of::<v1::RouteReportRequest>(), ROUTE_REPORTS),
        (TypeId::of::<llmd::GetPodScoresRequest>(), POD_SCORES),
        // These have no such list, but can be long too.
        (TypeId::of::<v1::RecordRouteRequest>(), &[]),
        (TypeId::of::<v1::ChangeDrainsRequest>(), &[]),
    ];
    let (_, lists) = all.into_iter().find(|(id, _)| *id == TypeId::of::<M>())?;
    Some(lists)
}

/// Fails at the first element beyond a limit. Malformed bytes are left to the decoder.
pub(crate) fn check_lists(message: &[u8], lists: &[List]) -> Result<(), Failure> {
    count(message, lists, &mut Counts::default())
}

fn count(mut message: &[u8], lists: &[List], counts: &mut Counts) -> Result<(), Failure> {
    let mut counts_within = Counts::default();

    while !message.is_empty()
        && let Ok((tag, wire_type)) = decode_key(&mut message)
    {
        let index = lists.iter().position(|list| list.tag == tag);
        let (Some(index), WireType::LengthDelimited) = (index, wire_type) else {
            match skip_field(wire_type, tag, &mut message, DecodeContext::default()) {
                Ok(()) => continue,
                Err(_) => break,
            }
        };

        let list = &lists[index];
        counts[index] += 1;
        if counts[index] > list.limit {
            return Err(Failure::too_many(list.name, list.limit));
        }

        let length = decode_varint(&mut message).unwrap_or(u64::MAX);
        let Some((element, rest)) = message.split_at_checked(length as usize) else {
            break;
        };
        if !list.within.is_empty() {
            count(element, list.within, &mut counts_within)?;
        }
        message = rest;
    }
    Ok(())
}

/// Encodes `T` and decodes `U`.
#[derive(Default)]
pub(crate) struct CountingCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Codec for CountingCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = CountingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountingDecoder(ProstDecoder::new(BufferSettings::default()))
    }
}

pub(crate) struct CountingDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for CountingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let Some(lists) = lists_of::<U>() else {
            return self.0.decode(message);
        };

        parse_message(message.remaining(), || {
            // tonic keeps a message in one buffer.
            check_lists(message.chunk(), lists)?;
            self.0.decode(message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `with` makes a message whose list has this length.
    fn assert_limited<M: Message>(lists: &[List], name: &str, limit: usize, with: fn(usize) -> M) {
        let check = |length| check_lists(&with(length).encode_to_vec(), lists);

        assert_eq!(check(limit), Ok(()), "{name}");
        assert_eq!(check(limit + 1), Err(Failure::too_many(name, limit)));
    }

    macro_rules! assert_limited {
        ($lists:expr, $message:ty, $field:ident, $limit:expr) => {
            assert_limited($lists, stringify!($field), $limit, |length| {
                let mut message = <$message>::default();
                message.$field.resize_with(length, Default::default);
                message
            })
        };
        ($message:ty, $field:ident, $limit:expr) => {
            assert_limited!(lists_of::<$message>().unwrap(), $message, $field, $limit)
        };
    }

    #[test]
    fn each_list_of_a_request_is_refused_beyond_its_limit() {
        assert_limited!(SCORE, v1::ScoreRequest, items, limits::ITEMS);
        assert_limited!(SCORE, v1::ScoreRequest, candidates, limits::CANDIDATES);
        assert_limited!(v1::PickRequest, candidates, limits::CANDIDATES);
        assert_limited!(v1::PickRequest, regions, limits::REGIONS);
        assert_limited!(v1::PickBatchRequest, requests, limits::PICK_BATCH);
        assert_limited!(v1::PickBatchRequest, candidates, limits::CANDIDATES);
        assert_limited!(v1::PickReportRequest, reports, limits::PICK_REPORTS);
        assert_limited!(v1::RouteReportRequest, reports, limits::ROUTE_REPORTS);
        assert_limited!(
            llmd::GetPodScoresRequest,
            pod_identifiers,
            limits::CANDIDATES
        );
    }

    #[test]
    fn candidates_of_a_batchs_requests_are_limited_together() {
        let (name, limit) = ("requests[].candidates", limits::PICK_BATCH_NAMES);
        assert_limited(PICK_BATCH, name, limit, |length| {
            let request = |candidates: &[String]| v1::PickRequest {
                candidates: candidates.to_vec(),
                ..Default::default()
            };
            v1::PickBatchRequest {
                requests: vec![String::new(); length]
                    .chunks(1000)
                    .map(request)
                    .collect(),
                ..Default::default()
            }
        });
    }
}
