//! Ingestors' leases, to the wire and back.

use std::sync::Arc;

use proto_model::{
    Delta, IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher, Timestamp,
};

use crate::{InvalidResponse, names, v1};

type Publishers = Arc<[LeasedPublisher]>;

pub(super) fn to_wire(term: &LeaseTerm, publishers: Option<&Publishers>) -> v1::Lease {
    let entry = |entry: &LeasedPublisher| v1::LeasedPublisher {
        publisher: Some((&entry.publisher).into()),
        unheard_since_us: entry.unheard_since.map(|since| since.0),
    };
    let entries = publishers.into_iter().flat_map(|list| list.iter());

    v1::Lease {
        ingestor: term.ingestor.0,
        number: term.number,
        version: term.version,
        renewed_at_us: term.renewed_at.0,
        heard_at_us: term.heard_at.0,
        is_leaving: term.is_leaving,
        has_publishers: publishers.is_some(),
        publishers: entries.map(entry).collect(),
        ended: Vec::new(),
    }
}

fn term(wire: &v1::Lease) -> LeaseTerm {
    LeaseTerm {
        ingestor: IngestorId(wire.ingestor),
        number: wire.number,
        version: wire.version,
        renewed_at: Timestamp(wire.renewed_at_us),
        heard_at: Timestamp(wire.heard_at_us),
        is_leaving: wire.is_leaving,
    }
}

/// Sorted, and each publisher once, whatever the sender did.
fn publishers(wire: &v1::Lease) -> Result<Publishers, InvalidResponse> {
    let mut entries = Vec::with_capacity(wire.publishers.len());
    for entry in &wire.publishers {
        let name = entry.publisher.as_ref();
        let name = name.ok_or(InvalidResponse::Missing("publisher"))?;
        entries.push(LeasedPublisher {
            publisher: names::publisher(&name.cluster, &name.address, name.rank)?,
            unheard_since: entry.unheard_since_us.map(Timestamp),
        });
    }

    entries.sort_by(|a, b| a.publisher.cmp(&b.publisher));
    entries.dedup_by(|a, b| a.publisher == b.publisher);
    Ok(entries.into())
}

impl From<&LeaseRenewal> for v1::Lease {
    fn from(renewal: &LeaseRenewal) -> Self {
        let ended = renewal.ended.iter().map(|&(ingestor, number)| {
            let ingestor = ingestor.0;
            v1::EndedLease { ingestor, number }
        });
        Self {
            ended: ended.collect(),
            ..to_wire(&renewal.term, renewal.publishers.as_ref())
        }
    }
}

impl TryFrom<&v1::Lease> for LeaseRenewal {
    type Error = InvalidResponse;

    fn try_from(wire: &v1::Lease) -> Result<Self, Self::Error> {
        let ended = wire.ended.iter();
        Ok(Self {
            term: term(wire),
            publishers: wire.has_publishers.then(|| publishers(wire)).transpose()?,
            ended: ended
                .map(|ended| (IngestorId(ended.ingestor), ended.number))
                .collect(),
        })
    }
}

pub(super) fn delta(wire: &v1::Lease) -> Result<Delta, InvalidResponse> {
    let renewal = LeaseRenewal::try_from(wire)?;
    Ok(Delta::LeaseRenewed {
        term: renewal.term,
        publishers: renewal.publishers,
    })
}

impl From<&LeaseTable> for v1::LeaseTable {
    fn from(table: &LeaseTable) -> Self {
        let lease = |lease: &Lease| to_wire(&lease.term, Some(&lease.publishers));
        Self {
            now_us: table.now.0,
            leases: table.leases.iter().map(lease).collect(),
        }
    }
}

impl TryFrom<v1::LeaseTable> for LeaseTable {
    type Error = InvalidResponse;

    fn try_from(wire: v1::LeaseTable) -> Result<Self, Self::Error> {
        let mut leases = Vec::with_capacity(wire.leases.len());
        for lease in &wire.leases {
            leases.push(Lease {
                term: term(lease),
                publishers: publishers(lease)?,
            });
        }

        let now = Timestamp(wire.now_us);
        Ok(Self { now, leases })
    }
}
