//! The stream's entries, as Redis returns them.

use proto_model::{Batch, Revision};
use redis::Value;

use crate::error::LinkError;
use crate::stored::decode_batch;

#[derive(Debug)]
pub(crate) struct StreamEntry {
    pub(crate) revision: Revision,
    pub(crate) payload: EntryPayload,
}

#[derive(Debug)]
pub(crate) enum EntryPayload {
    /// A batch, and the bytes of all batches up to it.
    Batch {
        batch: Batch,
        total: u64,
        bytes: usize,
    },
    /// An epoch begins; the previous one ended at `after`.
    Epoch { after: Revision },
}

/// The entries in a reply to XREAD of one stream, oldest first.
pub(crate) fn entries(reply: Value) -> Result<Vec<StreamEntry>, LinkError> {
    let malformed = || LinkError::Malformed {
        what: "the response to XREAD",
    };

    let streams = match reply {
        Value::Nil => return Ok(Vec::new()),
        Value::Array(streams) => streams,
        _ => return Err(malformed()),
    };

    // A stream in the reply is its name, and then its entries.
    let Some(Value::Array(stream)) = streams.into_iter().next() else {
        return Err(malformed());
    };
    match stream.into_iter().nth(1) {
        Some(Value::Array(entries)) => entries.into_iter().map(entry).collect(),
        _ => Err(malformed()),
    }
}

const MALFORMED_ENTRY: LinkError = LinkError::Malformed {
    what: "an entry of the stream",
};

/// An entry is its id, and then a list of fields and their values.
fn entry(value: Value) -> Result<StreamEntry, LinkError> {
    let Value::Array(parts) = value else {
        return Err(MALFORMED_ENTRY);
    };

    let mut parts = parts.into_iter();
    let Some(Value::BulkString(id)) = parts.next() else {
        return Err(MALFORMED_ENTRY);
    };
    let Some(Value::Array(fields)) = parts.next() else {
        return Err(MALFORMED_ENTRY);
    };

    Ok(StreamEntry {
        revision: revision_of(&id).ok_or(MALFORMED_ENTRY)?,
        payload: payload(fields)?,
    })
}

/// Reads an entry's id, `<revision>-0`.
fn revision_of(id: &[u8]) -> Option<Revision> {
    let (revision, _) = std::str::from_utf8(id).ok()?.split_once('-')?;
    revision.parse().ok().map(Revision)
}

fn payload(fields: Vec<Value>) -> Result<EntryPayload, LinkError> {
    let mut batch = None;
    let mut total = None;
    let mut after = None;

    let mut fields = fields.into_iter();
    while let Some(Value::BulkString(name)) = fields.next()
        && let Some(Value::BulkString(value)) = fields.next()
    {
        match &name[..] {
            b"b" => batch = Some((decode_batch(&value)?, value.len())),
            b"t" => total = number(&value),
            b"a" => after = number(&value),
            _ => return Err(MALFORMED_ENTRY),
        }
    }

    match (batch, total, after) {
        (Some((batch, bytes)), Some(total), None) => Ok(EntryPayload::Batch {
            batch,
            total,
            bytes,
        }),
        (None, None, Some(after)) => Ok(EntryPayload::Epoch {
            after: Revision(after),
        }),
        _ => Err(MALFORMED_ENTRY),
    }
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
