//! Corrupts engines' messages at random, from a seed.

use common_features::testing::Random;
use rmpv::Value;

/// A stream of choices, the same for the same seed.
pub(crate) struct Noise(Random);

impl Noise {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Random(seed))
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.0.number() >> 33).unwrap() % end
    }

    /// The payload with a few bytes set, added, taken out, or copied from `other`.
    pub(crate) fn damage(&mut self, payload: &[u8], other: &[u8]) -> Vec<u8> {
        let mut bytes = payload.to_vec();
        for _ in 0..=self.below(3) {
            // Structure is at the beginning; what follows are hashes and tokens.
            let within = [bytes.len(), bytes.len().min(64)][self.below(2)];
            let at = self.below(within.max(1)).min(bytes.len());
            let markers =
                b"\xc0\xc1\xc4\xcc\xcd\xce\xcf\xd0\xd3\xdc\xdd\xde\xdf\x90\x80\xa0\xcb\xca\xc7\xd4";
            match self.below(8) {
                0 if at < bytes.len() => bytes[at] = self.0.number().to_le_bytes()[0],
                1 if at < bytes.len() => bytes[at] = bytes[at].wrapping_add(1),
                2 if at < bytes.len() => bytes[at] = markers[self.below(markers.len())],
                3 if at < bytes.len() => drop(bytes.remove(at)),
                4 => bytes.insert(at, markers[self.below(markers.len())]),
                5 => bytes.truncate(at),
                6 => {
                    let from = self.below(other.len());
                    let to = other.len().min(from + 1 + self.below(48));
                    bytes.splice(at..at, other[from..to].iter().copied());
                }
                _ => {
                    let to = bytes.len().min(at + 1 + self.below(16));
                    bytes.drain(at..to);
                }
            }
        }
        bytes
    }

    /// The payload with some of its values replaced by some of the other's.
    pub(crate) fn mix(&mut self, payload: &[u8], other: &[u8]) -> Vec<u8> {
        let read = |mut bytes: &[u8]| rmpv::decode::read_value(&mut bytes).unwrap();
        let (mut tree, mut other) = (read(payload), read(other));
        for _ in 0..=self.below(3) {
            let from = self.below(count(&other));
            let to = self.below(count(&tree));
            if let (Some(from), Some(to)) = (value_at(&mut other, from), value_at(&mut tree, to)) {
                to.clone_from(from);
            }
        }
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &tree).unwrap();
        bytes
    }
}

/// A value's own, names and all.
fn inside(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(values) => values.iter_mut().collect(),
        Value::Map(pairs) => pairs
            .iter_mut()
            .flat_map(|(name, value)| [name, value])
            .collect(),
        _ => Vec::new(),
    }
}

fn count(value: &Value) -> usize {
    let inside: usize = match value {
        Value::Array(values) => values.iter().map(count).sum(),
        Value::Map(pairs) => pairs
            .iter()
            .map(|(name, value)| count(name) + count(value))
            .sum(),
        _ => 0,
    };
    1 + inside
}

/// The value itself is the first, then come those inside it.
fn value_at(value: &mut Value, mut index: usize) -> Option<&mut Value> {
    if index == 0 {
        return Some(value);
    }
    index -= 1;
    for one in inside(value) {
        match index.checked_sub(count(one)) {
            Some(rest) => index = rest,
            None => return value_at(one, index),
        }
    }
    None
}
