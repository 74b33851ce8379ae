//! The fields that the decoder skips because only newer engines know them.

/// The most names of one batch, and the most bytes of a name.
const NAMES_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;

/// Stands for an element of an array, and for a key that is no text.
const UNNAMED: &[u8] = b"(unnamed)";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnknownFields {
    pub count: u32,
    /// The first few distinct names, truncated. They are the sender's bytes, and may not be UTF-8.
    pub names: Vec<Box<[u8]>>,
}

impl UnknownFields {
    #[cold]
    pub(super) fn note(&mut self, name: Option<&[u8]>) {
        self.count = self.count.saturating_add(1);

        let name = name.unwrap_or(UNNAMED);
        let name = name.get(..NAME_BYTES_MAX).unwrap_or(name);
        if self.names.len() < NAMES_MAX && self.names.iter().all(|known| **known != *name) {
            self.names.push(name.into());
        }
    }
}
