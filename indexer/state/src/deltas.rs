//! What readers receive: key changes, joined into bounded deltas.

use proto_model::{BlockKey, Delta, Holder, Medium};

/// Most keys in one [`Delta::Stored`] or [`Delta::Removed`].
pub const KEYS_PER_DELTA: usize = 4096;

/// The numbers by which readers know holders. Each is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HolderNumbers {
    pub(crate) next: u32,
}

impl HolderNumbers {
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
    run: Option<KeyRun>,
    reserved: usize,
}

struct KeyRun {
    stored: bool,
    medium: Medium,
    keys: Vec<BlockKey>,
}

impl<'a> DeltaWriter<'a> {
    pub(crate) fn new(out: &'a mut Vec<Delta>, holder: Holder) -> Self {
        Self {
            out,
            holder,
            run: None,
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
        let Some(KeyRun {
            stored,
            medium,
            mut keys,
        }) = self.run.take()
        else {
            return;
        };
        // Histories keep deltas and account only for their keys, not for spare capacity.
        keys.shrink_to(keys.len() * 2);
        let holder = self.holder;
        self.out.push(match stored {
            true => Delta::Stored {
                holder,
                medium,
                keys,
            },
            false => Delta::Removed {
                holder,
                medium,
                keys,
            },
        });
    }

    #[inline]
    fn key(&mut self, stored: bool, medium: Medium, key: u64) {
        if let Some(run) = &mut self.run
            && run.stored == stored
            && run.medium == medium
            && run.keys.len() < KEYS_PER_DELTA
        {
            return run.keys.push(BlockKey(key));
        }
        self.begin_run(stored, medium, key);
    }

    fn begin_run(&mut self, stored: bool, medium: Medium, key: u64) {
        self.flush();
        let mut keys = Vec::with_capacity(self.reserved);
        keys.push(BlockKey(key));
        self.run = Some(KeyRun {
            stored,
            medium,
            keys,
        });
    }
}
