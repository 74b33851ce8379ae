//! Reads the snapshots of formats up to 4, which lie in the database.
//!
//! ```text
//!  image piece ──▶ length LE (4) | postcard ──▶ cut into chunks ──▶ the tree not in use
//!
//!  chunk    check LE (8) | generation LE (8) | number LE (4) | bytes
//! ```
//!
//! Snapshots alternate between two trees.

use indexer_state::{ImagePiece, Restorer, State};

use super::NodeDisk;
use super::database::{Database, SledTreeId};
use super::error::OpenError;
use super::head::StoredSnapshot;
use super::record::checked;
use super::sled_database::{DATABASE, catching_panics};

const CHUNK_SEED: u64 = 0x6b76_7261_6368_756e;

pub(super) fn read_chunks(disk: &NodeDisk, stored: &StoredSnapshot) -> Result<State, OpenError> {
    let database = &disk.storage.database;
    let folder = disk.storage.directory.join(DATABASE);
    let tree = SledTreeId::snapshot(stored.generation);
    let mut restorer = Restorer::new(disk.settings().limits.clone());
    let mut unread = Vec::new();

    for number in 0..stored.chunks {
        let value = catching_panics(|| Ok(database.get(tree, &number.to_be_bytes())?));
        let value = value.map_err(|error| error.at("read", &folder, disk.node()))?;
        let value = value.unwrap_or_default();
        let bytes = read_chunk(&value, stored.generation, number).ok_or_else(|| {
            disk.damaged(format!("chunk {number} of the snapshot is not as it was"))
        })?;
        disk.settings().progress.add(bytes.len() as u64);
        unread.extend_from_slice(bytes);

        // A piece may span chunks, so an incomplete one stays in `unread`.
        let mut rest = unread.as_slice();
        while let Some((piece, tail)) = split_piece(rest) {
            let piece: ImagePiece =
                postcard::from_bytes(piece).map_err(|error| disk.damaged(error))?;
            restorer.push(piece).map_err(OpenError::Restore)?;
            rest = tail;
        }
        unread.drain(..unread.len() - rest.len());
    }

    if !unread.is_empty() {
        return Err(disk.damaged("the snapshot ends within a piece"));
    }
    restorer.finish().map_err(OpenError::Restore)
}

/// Frees the space of both trees, once the active snapshot is a file.
pub(super) fn remove_all_chunks(database: &dyn Database) -> sled::Result<()> {
    for tree in [SledTreeId::EvenSnapshot, SledTreeId::OddSnapshot] {
        for item in database.records(tree, &[]) {
            let (key, _) = item?;
            database.remove(tree, &key)?;
        }
    }
    Ok(())
}

/// The bytes in a chunk; `None` if it is damaged or not the expected chunk.
fn read_chunk(chunk: &[u8], generation: u64, number: u32) -> Option<&[u8]> {
    let rest = checked(CHUNK_SEED, chunk)?;
    let rest = rest.strip_prefix(&generation.to_le_bytes())?;
    rest.strip_prefix(&number.to_le_bytes())
}

/// The first piece, and what follows it; `None` if the piece is not complete.
fn split_piece(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
