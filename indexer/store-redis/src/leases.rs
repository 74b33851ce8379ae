//! Lets ingestors read each other's leases, which say whose KV events each of them receives. For
//! that, Redis keeps a copy of the leases beside the stream.
//!
//! Scorers get leases from the stream, like everything else. An ingestor does not follow the stream,
//! so it applies each renewal to this copy too, after the commit. Each ingestor writes only its own
//! fields and those of leases that it ends, so writers need no lock. Where two race and a lease is
//! lost, its ingestor sees that in the next answer and sends it again.

use std::collections::HashMap;

use indexer_state::StoredLeases;
use proto_model::{Delta, IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm};

use crate::error::LinkError;
use crate::link::MasterLink;
use crate::stored::{RedisKeyNames, decode_lease_part, encode_lease_part};

/// Applies a renewal that has the store's time, and returns all leases after it.
pub(crate) async fn renew(
    link: &MasterLink,
    keys: &RedisKeyNames,
    renewal: &LeaseRenewal,
) -> Result<LeaseTable, LinkError> {
    let key = keys.leases();
    let mut leases = read(link, &key).await?;
    let mut deltas = Vec::new();
    leases.apply(renewal, &mut deltas);

    let mut commands = redis::pipe();
    for delta in &deltas {
        match delta {
            Delta::LeaseRenewed { term, publishers } => {
                let mut fields = vec![(term.ingestor.to_string(), encode_lease_part(term)?)];
                if let Some(publishers) = publishers {
                    fields.push((list_field(term.ingestor), encode_lease_part(publishers)?));
                }
                commands.cmd("HSET").arg(&key).arg(fields).ignore();
            }
            Delta::LeaseEnded { ingestor } => {
                let fields = vec![ingestor.to_string(), list_field(*ingestor)];
                commands.hdel(&key, fields).ignore();
            }
            _ => {}
        }
    }
    if !deltas.is_empty() {
        link.commands::<()>(&commands).await?;
    }

    Ok(LeaseTable {
        now: renewal.term.renewed_at,
        leases: leases.iter().cloned().collect(),
    })
}

async fn read(link: &MasterLink, key: &str) -> Result<StoredLeases, LinkError> {
    let fields: HashMap<String, Vec<u8>> = link.command(&redis::Cmd::hgetall(key)).await?;

    let mut leases = StoredLeases::default();
    for (_, value) in fields.iter().filter(|(field, _)| !field.contains(':')) {
        let term: LeaseTerm = decode_lease_part(value)?;
        if let Some(list) = fields.get(&list_field(term.ingestor)) {
            let publishers = decode_lease_part(list)?;
            leases.insert(Lease { term, publishers });
        }
    }
    Ok(leases)
}

/// The list has a field of its own, because it seldom changes.
fn list_field(ingestor: IngestorId) -> String {
    format!("{ingestor}:publishers")
}
