//! Finds the keys of a JSON body by the most lenient reading that any engine has. It scans instead of
//! parsing, because Python also accepts `NaN` and lone surrogates.

use std::borrow::Cow;

use crate::Refused;
use crate::request::body::{string_end, value_after_key};

/// The longest name of a field that is looked for, with every letter escaped.
const NAME_BYTES_MAX: usize = 128;

/// A key of an object.
pub(super) struct Key<'a> {
    quoted: &'a [u8],
    /// Goes on to the end of the body.
    pub(super) value: &'a [u8],
    /// 1 for a member of the body itself. Lists count as levels too.
    pub(super) depth: usize,
}

impl<'a> Key<'a> {
    /// `None` unless the string between these two quotes is a short key.
    pub(super) fn at(json: &'a [u8], opening: usize, closing: usize, depth: usize) -> Option<Self> {
        if closing - opening >= NAME_BYTES_MAX {
            return None;
        }

        Some(Self {
            value: value_after_key(json, closing)?,
            quoted: &json[opening..=closing],
            depth,
        })
    }

    /// Empty if the name is no valid string.
    pub(super) fn name(&self) -> Cow<'a, str> {
        if self.quoted.contains(&b'\\') {
            return Cow::Owned(serde_json::from_slice(self.quoted).unwrap_or_default());
        }
        Cow::Borrowed(str::from_utf8(&self.quoted[1..self.quoted.len() - 1]).unwrap_or_default())
    }

    pub(super) fn has_value(&self) -> bool {
        !self.value.starts_with(b"null") && !self.value.starts_with(b"\"\"")
    }
}

/// Whether an engine may read `text` as a JSON object. Refuses UTF-32, which Python reads.
pub fn is_object(text: &[u8]) -> Result<bool, Refused> {
    // UTF-32 has zeros and a byte order mark before its first brace.
    let is_leading = |byte: &&u8| matches!(byte, 0..=b' ' | 0xef | 0xbb | 0xbf | 0xfe | 0xff);
    if text.iter().find(|byte| !is_leading(byte)) != Some(&b'{') {
        return Ok(false);
    }

    if text.iter().take(4).any(|byte| *byte == 0) {
        return Err(Refused::unchecked("it is not in UTF-8 or UTF-16"));
    }
    Ok(true)
}

pub(super) fn visit_keys(
    json: &[u8],
    mut visit: impl FnMut(Key<'_>) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let mut depth = 0_usize;
    let mut position = 0;

    while let Some(byte) = json.get(position) {
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'"' => {
                let opening = position;
                position = string_end(json, opening + 1);
                if let Some(key) = Key::at(json, opening, position, depth) {
                    visit(key)?;
                }
            }
            _ => {}
        }
        position += 1;
    }
    Ok(())
}
