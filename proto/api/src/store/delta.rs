//! Deltas of the index, to the wire and back.

use proto_model::{
    BlockKey, Cursor, Delta, DrainId, EngineHash, Fingerprint, HistoryId, Holder, Incarnation,
    IngestorId, KeySpace, Medium, Publisher, PublisherStatus, Question, Source, SpaceAnnounced,
    Timestamp,
};

use super::{learning, lease};
use crate::v1::delta::Change;
use crate::{InvalidResponse, names, v1};

impl From<&Delta> for v1::Delta {
    fn from(delta: &Delta) -> Self {
        let change = match delta {
            Delta::HolderBegan {
                holder,
                publisher,
                source,
            } => Change::HolderBegan(v1::HolderBegan {
                holder: holder.0,
                publisher: Some(publisher.into()),
                source: v1::Source::from(*source).into(),
            }),
            Delta::HolderEnded { holder } => {
                Change::HolderEnded(v1::HolderEnded { holder: holder.0 })
            }
            Delta::Stored {
                holder,
                medium,
                keys,
            } => Change::Stored(blocks(*holder, *medium, keys)),
            Delta::Removed {
                holder,
                medium,
                keys,
            } => Change::Removed(blocks(*holder, *medium, keys)),
            Delta::Status(status) => Change::Status(status.into()),
            Delta::Space(announced) => Change::Space(announced.into()),
            Delta::PublisherRemoved { publisher } => Change::PublisherRemoved(publisher.into()),
            Delta::DrainBegan(record) => Change::DrainBegan(Box::new(record.as_ref().into())),
            Delta::DrainEnded { id } => Change::DrainEnded(id.0),
            Delta::LeaseRenewed { term, publishers } => {
                Change::LeaseRenewed(lease::to_wire(term, publishers.as_ref()))
            }
            Delta::LeaseEnded { ingestor } => Change::LeaseEnded(ingestor.0),
            Delta::QuestionAsked(question) => {
                Change::QuestionAsked(Box::new(question.as_ref().into()))
            }
            Delta::QuestionClosed { publisher, parent } => {
                Change::QuestionClosed(v1::QuestionClosed {
                    publisher: Some(publisher.into()),
                    parent: parent.0,
                })
            }
            Delta::Learning {
                publisher,
                learning,
            } => Change::Learning(v1::LearningChanged {
                publisher: Some(publisher.into()),
                learning: learning.map(learning::to_wire),
                sweeping: learning::sweeping_to_wire(*learning),
            }),
            Delta::SpaceEnded(ended) => Change::SpaceEnded(ended.into()),
        };

        Self {
            change: Some(change),
        }
    }
}

fn blocks(holder: Holder, medium: Medium, keys: &[BlockKey]) -> v1::BlocksChanged {
    v1::BlocksChanged {
        holder: holder.0,
        medium: v1::Medium::from(medium).into(),
        keys: keys.iter().map(|key| key.0).collect(),
    }
}

impl From<&SpaceAnnounced> for v1::SpaceAnnounced {
    fn from(announced: &SpaceAnnounced) -> Self {
        Self {
            publisher: Some((&announced.publisher).into()),
            space: Some((&announced.space).into()),
        }
    }
}

impl From<&Question> for v1::Question {
    fn from(question: &Question) -> Self {
        Self {
            publisher: Some((&question.publisher).into()),
            parent: question.parent.0,
            space: Some((&question.space).into()),
            key: question.key.map(|key| key.0),
            blocks: question.blocks,
        }
    }
}

impl From<&PublisherStatus> for v1::PublisherStatus {
    fn from(status: &PublisherStatus) -> Self {
        Self {
            publisher: Some((&status.publisher).into()),
            model: status.model.clone(),
            incarnation: status.cursor.incarnation.0,
            next_sequence: status.cursor.next,
            last_event_us: status.cursor.timestamp.0,
            trust: v1::Trust::from(status.cursor.trust).into(),
            parked: status.parked,
            lost: status.lost,
            markers: match status.markers {
                [0, 0, 0, 0] => Vec::new(),
                markers => markers.to_vec(),
            },
            has_split_groups: status.has_split_groups,
        }
    }
}

impl TryFrom<v1::Delta> for Delta {
    type Error = InvalidResponse;

    fn try_from(delta: v1::Delta) -> Result<Self, Self::Error> {
        let change = delta.change.ok_or(InvalidResponse::Missing("change"))?;

        Ok(match change {
            Change::HolderBegan(began) => Self::HolderBegan {
                holder: Holder(began.holder),
                publisher: publisher(began.publisher.as_ref())?,
                source: source(began.source)?,
            },
            Change::HolderEnded(ended) => Self::HolderEnded {
                holder: Holder(ended.holder),
            },
            Change::Stored(blocks) => Self::Stored {
                holder: Holder(blocks.holder),
                medium: names::medium(blocks.medium)?,
                keys: block_keys(blocks.keys),
            },
            Change::Removed(blocks) => Self::Removed {
                holder: Holder(blocks.holder),
                medium: names::medium(blocks.medium)?,
                keys: block_keys(blocks.keys),
            },
            Change::Status(wire) => Self::Status(status(wire)?),
            Change::Space(wire) => Self::Space(announced(wire)?),
            Change::PublisherRemoved(name) => Self::PublisherRemoved {
                publisher: publisher(Some(&name))?,
            },
            Change::DrainBegan(record) => Self::DrainBegan(Box::new((*record).into())),
            Change::DrainEnded(id) => Self::DrainEnded { id: DrainId(id) },
            Change::LeaseRenewed(wire) => lease::delta(&wire)?,
            Change::LeaseEnded(ingestor) => Self::LeaseEnded {
                ingestor: IngestorId(ingestor),
            },
            Change::QuestionAsked(wire) => Self::QuestionAsked(Box::new(question(*wire)?)),
            Change::QuestionClosed(closed) => Self::QuestionClosed {
                publisher: publisher(closed.publisher.as_ref())?,
                parent: EngineHash(closed.parent),
            },
            Change::Learning(changed) => Self::Learning {
                publisher: publisher(changed.publisher.as_ref())?,
                learning: changed
                    .learning
                    .map(|wire| learning::from_wire(wire, &changed.sweeping))
                    .transpose()?,
            },
            Change::SpaceEnded(wire) => Self::SpaceEnded(announced(wire)?),
        })
    }
}

impl From<Fingerprint> for v1::Fingerprint {
    fn from(Fingerprint { history, hash }: Fingerprint) -> Self {
        let history = history.0;
        Self { history, hash }
    }
}

impl From<v1::Fingerprint> for Fingerprint {
    fn from(v1::Fingerprint { history, hash }: v1::Fingerprint) -> Self {
        let history = HistoryId(history);
        Self { history, hash }
    }
}

impl From<Source> for v1::Source {
    fn from(source: Source) -> Self {
        match source {
            Source::Confirmed => Self::Confirmed,
            Source::Speculative => Self::Speculative,
            Source::Estimated => Self::Estimated,
        }
    }
}

fn source(value: i32) -> Result<Source, names::UnknownEnumNumber> {
    use Source::{Confirmed, Estimated, Speculative};
    names::known::<_, v1::Source>("source", value, &[Confirmed, Speculative, Estimated])
}

fn publisher(name: Option<&v1::PublisherName>) -> Result<Publisher, InvalidResponse> {
    let name = name.ok_or(InvalidResponse::Missing("publisher"))?;
    Ok(names::publisher(&name.cluster, &name.address, name.rank)?)
}

fn space(wire: Option<v1::Space>) -> Result<KeySpace, InvalidResponse> {
    names::space(wire.ok_or(InvalidResponse::Missing("space"))?)
}

fn announced(wire: v1::SpaceAnnounced) -> Result<SpaceAnnounced, InvalidResponse> {
    Ok(SpaceAnnounced {
        publisher: publisher(wire.publisher.as_ref())?,
        space: space(wire.space)?,
    })
}

fn question(wire: v1::Question) -> Result<Question, InvalidResponse> {
    Ok(Question {
        publisher: publisher(wire.publisher.as_ref())?,
        parent: EngineHash(wire.parent),
        space: space(wire.space)?,
        key: wire.key.map(BlockKey),
        blocks: wire.blocks,
    })
}

/// Reuses the allocation, because a key has the layout of its number.
fn block_keys(numbers: Vec<u64>) -> Vec<BlockKey> {
    numbers.into_iter().map(BlockKey).collect()
}

fn status(wire: v1::PublisherStatus) -> Result<PublisherStatus, InvalidResponse> {
    let mut markers = [0; Medium::ALL.len()];
    for (count, seen) in markers.iter_mut().zip(wire.markers) {
        *count = seen;
    }

    Ok(PublisherStatus {
        publisher: publisher(wire.publisher.as_ref())?,
        model: wire.model,
        cursor: Cursor {
            incarnation: Incarnation(wire.incarnation),
            next: wire.next_sequence,
            timestamp: Timestamp(wire.last_event_us),
            trust: names::trust(wire.trust)?,
        },
        parked: wire.parked,
        lost: wire.lost,
        markers,
        has_split_groups: wire.has_split_groups,
    })
}

impl v1::WatchResponse {
    /// The message's size on the wire, in bytes.
    #[must_use]
    pub fn wire_len(&self) -> usize {
        prost::Message::encoded_len(self)
    }
}
