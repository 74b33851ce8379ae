//! Limits the memory of the queries that are being read or that wait.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::{SIZE_CLASSES, size_class};

use crate::error::OverloadCause;

/// A smaller query counts as this large, for its headers and its task.
const QUERY_BYTES_MIN: usize = 8 << 10;

#[derive(Debug)]
pub(super) struct ByteLimit {
    limit: usize,
    reserved: Mutex<[usize; SIZE_CLASSES]>,
}

/// A query's bytes, which count until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    limit: Arc<ByteLimit>,
    bytes: usize,
}

impl ByteLimit {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        let reserved = Mutex::default();
        Arc::new(Self { limit, reserved })
    }

    /// A size class may hold as much as is still free, so it always leaves room for the others. Its
    /// first query fits whatever its size.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Reservation, OverloadCause> {
        let bytes = bytes.max(QUERY_BYTES_MIN);
        let mut reserved = self.reserved.lock();
        let free = self.limit.saturating_sub(reserved.iter().sum());

        let of_class = &mut reserved[size_class(bytes)];
        if *of_class > 0 && *of_class + bytes > free {
            return Err(OverloadCause::Memory);
        }

        *of_class += bytes;
        let limit = Arc::clone(self);
        Ok(Reservation { limit, bytes })
    }
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn class(&self) -> usize {
        size_class(self.bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.limit.reserved.lock()[self.class()] -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve_all(limit: &Arc<ByteLimit>, bytes: usize) -> Vec<Reservation> {
        (0..10_000)
            .map_while(|_| limit.reserve(bytes).ok())
            .collect()
    }

    #[test]
    fn large_bodies_leave_memory_for_small_ones() {
        let limit = ByteLimit::new(64 << 20);

        let large = reserve_all(&limit, 4 << 20);
        let small = reserve_all(&limit, 100);
        assert_eq!(large.len(), 8);
        assert_eq!(small.len(), 2048);

        drop(large);
        drop(small);
        assert_eq!(reserve_all(&limit, 4 << 20).len(), 8);
    }

    #[test]
    fn one_body_may_exceed_the_byte_limit() {
        let limit = ByteLimit::new(1 << 20);
        assert_eq!(reserve_all(&limit, 8 << 20).len(), 1);
    }
}
