//! Drains, to the wire and back.

use proto_model::{DrainChange, DrainId, DrainRecord, DrainedEndpoint, Timestamp};

use crate::{InvalidBatch, v1};

impl From<&DrainRecord> for v1::DrainRecord {
    fn from(record: &DrainRecord) -> Self {
        let endpoint = record.endpoint.clone();
        Self {
            id: record.id.0,
            began_at_us: record.began_at.0,
            cluster: record.cluster.clone(),
            pool: record.pool.clone(),
            name: endpoint.name,
            url: endpoint.url,
            address: endpoint.address,
            pod_uid: endpoint.pod_uid,
            listed_by: endpoint.listed_by,
        }
    }
}

impl From<v1::DrainRecord> for DrainRecord {
    fn from(wire: v1::DrainRecord) -> Self {
        Self {
            id: DrainId(wire.id),
            began_at: Timestamp(wire.began_at_us),
            cluster: wire.cluster,
            pool: wire.pool,
            endpoint: DrainedEndpoint {
                name: wire.name,
                url: wire.url,
                address: wire.address,
                pod_uid: wire.pod_uid,
                listed_by: wire.listed_by,
            },
        }
    }
}

impl From<&DrainChange> for v1::DrainChange {
    fn from(change: &DrainChange) -> Self {
        Self {
            ended: change.ended.iter().map(|id| id.0).collect(),
            begun: change.begun.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::DrainChange> for DrainChange {
    type Error = InvalidBatch;

    fn try_from(wire: v1::DrainChange) -> Result<Self, InvalidBatch> {
        let count_max = DrainRecord::PER_STORE_MAX;
        check_size("ended", wire.ended.len(), "elements", count_max)?;
        check_size("begun", wire.begun.len(), "elements", count_max)?;

        let begun: Vec<DrainRecord> = wire.begun.into_iter().map(Into::into).collect();
        for record in &begun {
            let bytes_max = DrainRecord::TEXT_BYTES_MAX;
            check_size("begun", record.text_bytes(), "bytes of text", bytes_max)?;
        }

        Ok(Self {
            ended: wire.ended.into_iter().map(DrainId).collect(),
            begun,
        })
    }
}

fn check_size(field: &str, seen: usize, unit: &str, limit: usize) -> Result<(), InvalidBatch> {
    if seen <= limit {
        return Ok(());
    }
    Err(InvalidBatch::Field {
        field: field.to_owned(),
        problem: format!("{seen} {unit}; at most {limit} are allowed"),
    })
}
