//! Finds the line of a setting in a YAML text.
//!
//! A parsed tree has no line numbers, but the parser adds its position to every error. So the text
//! is parsed again by a visitor that fails at the wanted key. This only happens for errors.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::key_path::KeyPath;

/// Marks the deliberate error at the wanted key. Any other error means that the key is absent.
const FOUND_MESSAGE: &str = "(the wanted key)";

/// The 1-based line of the key at `path`.
pub(super) fn line_of(text: &str, path: &KeyPath) -> Option<usize> {
    let parser = serde_yaml_ng::Deserializer::from_str(text);
    let error = KeyPathVisitor(path.keys()).deserialize(parser).err()?;
    if !error.to_string().contains(FOUND_MESSAGE) {
        return None;
    }
    error.location().map(|location| location.line())
}

/// The line of the key at `path`, or else that of the nearest section above it.
pub(super) fn nearest_line_of(text: &str, path: &KeyPath) -> Option<usize> {
    path.with_ancestors()
        .find_map(|candidate| line_of(text, &candidate))
}

/// Descends along the keys and fails at the value that they lead to.
struct KeyPathVisitor<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for KeyPathVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.0 {
            [] => deserializer.deserialize_any(RejectAny),
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for KeyPathVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a section or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut section: A) -> Result<(), A::Error> {
        while let Some(found) = section.next_key_seed(KeyMatchVisitor(self.0))? {
            if found {
                section.next_value_seed(KeyPathVisitor(&self.0[1..]))?;
            } else {
                section.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let wanted = self.0[0].parse().unwrap_or(usize::MAX);
        for _ in 0..wanted {
            if list.next_element::<IgnoredAny>()?.is_none() {
                return Ok(());
            }
        }
        list.next_element_seed(KeyPathVisitor(&self.0[1..]))
            .map(|_| ())
    }
}

/// Reads a key and returns whether it is the next one on the path. Fails at the path's last key.
struct KeyMatchVisitor<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for KeyMatchVisitor<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for KeyMatchVisitor<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<bool, E> {
        match self.0 {
            [last] if last == key => Err(E::custom(FOUND_MESSAGE)),
            [first, ..] => Ok(first == key),
            [] => Ok(false),
        }
    }
}

/// Rejects every value, which makes the parser report its position.
struct RejectAny;

impl Visitor<'_> for RejectAny {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(FOUND_MESSAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
# a comment
a: 1
b:
  c: {d: 4, e: [1, 2]}
  f:
    - x
    - g: |
        b: not a key
      h: 2
z.y: {q: 1}
";

    fn line(path: &str) -> Option<usize> {
        line_of(TEXT, &path.parse().unwrap())
    }

    #[test]
    fn key_line_is_found_in_every_yaml_style() {
        assert_eq!(line("a"), Some(2));
        assert_eq!(line("b"), Some(3));
        assert_eq!(line("b.c.d"), Some(4));
        assert_eq!(line("b.c.e.1"), Some(4));
        assert_eq!(line("b.f.0"), Some(6));
        assert_eq!(line("b.f.1.h"), Some(9));
        assert_eq!(line("\"z.y\".q"), Some(10));
    }

    #[test]
    fn absent_key_falls_back_to_line_of_its_section() {
        assert_eq!(line("b.c.x"), None);
        assert_eq!(line("b.f.7"), None);
        assert_eq!(line("a.b"), None);
        let absent = "b.f.x.y".parse().unwrap();
        assert_eq!(nearest_line_of(TEXT, &absent), Some(5));
    }
}
