//! What readers receive: key changes, joined into bounded deltas.

use proto_model::{BlockKey, Delta, Holder, Medium};

/// Most keys in one [`Delta::Stored`] or [`Delta::Removed`].
pub const KEYS_PER_DELTA: usize = 4096;

/// The numbers by which readers know holders. Each is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HolderIdAllocator {
    pub(crate) next: u32,
}

impl HolderIdAllocator {
    /// `None` once all numbers have been used.
    pub(crate) fn take(&mut self) -> Option<Holder> {
        let following = self.next.checked_add(1)?;
        Some(Holder(std::mem::replace(&mut self.next, following)))
    }
}

/// Writes the deltas of one holder. Neighbouring keys share a delta, so [`Self::flush`] must
/// be called last.
pub(crate) struct DeltaWriter<'a> {
    out: &'a mut Vec<Delta>,
    holder: Holder,
    pending: Option<PendingKeys>,
    reserved: usize,
}

/// The keys of the next delta.
struct PendingKeys {
    is_stored: bool,
    medium: Medium,
    keys: Vec<BlockKey>,
}

impl<'a> DeltaWriter<'a> {
    pub(crate) fn new(out: &'a mut Vec<Delta>, holder: Holder) -> Self {
        Self {
            out,
            holder,
            pending: None,
            reserved: 0,
        }
    }

    /// A capacity hint: up to `keys` keys follow.
    pub(crate) fn reserve(&mut self, keys: usize) {
        self.reserved = keys.min(KEYS_PER_DELTA);
    }

    pub(crate) fn stored(&mut self, medium: Medium, key: u64) {
        self.key(true, medium, key);
    }

    pub(crate) fn removed(&mut self, medium: Medium, key: u64) {
        self.key(false, medium, key);
    }

    /// Writes any other delta, after the pending keys.
    pub(crate) fn push(&mut self, delta: Delta) {
        self.flush();
        self.out.push(delta);
    }

    /// Further keys belong to `holder`.
    pub(crate) fn switch_holder(&mut self, holder: Holder) {
        self.flush();
        self.holder = holder;
    }

    pub(crate) fn flush(&mut self) {
        let Some(mut pending) = self.pending.take() else {
            return;
        };

        // Stores keep deltas and account only for their keys, not for spare capacity.
        pending.keys.shrink_to(pending.keys.len() * 2);

        let holder = self.holder;
        let PendingKeys { medium, keys, .. } = pending;
        let delta = if pending.is_stored {
            Delta::Stored {
                holder,
                medium,
                keys,
            }
        } else {
            Delta::Removed {
                holder,
                medium,
                keys,
            }
        };
        self.out.push(delta);
    }

    #[inline]
    fn key(&mut self, is_stored: bool, medium: Medium, key: u64) {
        if let Some(pending) = &mut self.pending
            && pending.is_stored == is_stored
            && pending.medium == medium
            && pending.keys.len() < KEYS_PER_DELTA
        {
            return pending.keys.push(BlockKey(key));
        }
        self.begin_delta(is_stored, medium, key);
    }

    fn begin_delta(&mut self, is_stored: bool, medium: Medium, key: u64) {
        self.flush();

        let mut keys = Vec::with_capacity(self.reserved);
        keys.push(BlockKey(key));
        self.pending = Some(PendingKeys {
            is_stored,
            medium,
            keys,
        });
    }
}
