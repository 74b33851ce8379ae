//! A scorer queues queries of similar size together, so that large ones cannot crowd out small ones.
//! It may therefore refuse one class while it answers all of another.

/// The largest message of each class but the last.
const CLASS_BYTES: [usize; 4] = [16 << 10, 64 << 10, 256 << 10, 1 << 20];

pub const SIZE_CLASSES: usize = CLASS_BYTES.len() + 1;

/// The index of a size's class.
#[must_use]
pub fn size_class(bytes: usize) -> usize {
    CLASS_BYTES.partition_point(|limit| *limit < bytes)
}
