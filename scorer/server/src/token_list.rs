//! A fast path for a long list of token ids in a JSON body.
//!
//! A prompt of some thousand ids is nearly all of its body. serde_json reads 7,200 ids in 113 us,
//! about as long as the whole request takes with this fast path. Only the list is parsed here, and
//! serde_json parses the short remainder. An unusual body is left entirely to serde_json, so the
//! fast path never changes what a body means.

mod decimals;

use std::ops::Range;

/// The ids in base64. A valid body with this member has no list, and skipping the text takes as long as
/// parsing it.
const PACKED_FIELD: &[u8] = b"token_ids_le";

/// The ids, and the list's byte range in the body, brackets included.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TokenList {
    pub(crate) ids: Vec<u32>,
    range: Range<usize>,
}

impl TokenList {
    /// `body` with `replacement` in the list's place.
    pub(crate) fn replaced_in(&self, body: &[u8], replacement: &[u8]) -> Vec<u8> {
        [
            &body[..self.range.start],
            replacement,
            &body[self.range.end..],
        ]
        .concat()
    }
}

/// Finds the top-level member `field`, if it is a plainly written list of 32-bit numbers. The bytes
/// after the list are not examined.
pub(crate) fn find(body: &[u8], field: &str) -> Option<TokenList> {
    let mut reader = Reader { body, offset: 0 };
    reader.expect(b'{')?;
    loop {
        let name = reader.plain_string()?;
        if name == PACKED_FIELD {
            return None;
        }

        reader.expect(b':')?;
        reader.skip_whitespace();
        if name == field.as_bytes() {
            let start = reader.offset;
            let ids = reader.list()?;
            let range = start..reader.offset;
            return Some(TokenList { ids, range });
        }
        reader.skip_value()?;
        reader.expect(b',')?;
    }
}

struct Reader<'a> {
    body: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    fn peek(&self) -> Option<u8> {
        self.body.get(self.offset).copied()
    }

    fn skip_whitespace(&mut self) {
        while let Some(b' ' | b'\n' | b'\r' | b'\t') = self.peek() {
            self.offset += 1;
        }
    }

    /// Skips whitespace and the byte `wanted`.
    fn expect(&mut self, wanted: u8) -> Option<()> {
        self.skip_whitespace();
        if self.peek()? != wanted {
            return None;
        }
        self.offset += 1;
        Some(())
    }

    /// The bytes of a string without escapes.
    fn plain_string(&mut self) -> Option<&'a [u8]> {
        self.expect(b'"')?;
        let rest = self.body.get(self.offset..)?;
        let length = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
        if rest[length] != b'"' {
            return None;
        }
        self.offset += length + 1;
        Some(&rest[..length])
    }

    /// Skips a string, number, boolean or null, but no array or object.
    fn skip_value(&mut self) -> Option<()> {
        if self.peek()? == b'"' {
            return self.plain_string().map(|_| ());
        }
        while let Some(b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'+' | b'.') = self.peek() {
            self.offset += 1;
        }
        Some(())
    }

    fn list(&mut self) -> Option<Vec<u32>> {
        self.expect(b'[')?;
        self.skip_whitespace();

        // Sized for five-digit ids and their commas. With shorter ids the vector grows.
        let mut ids = Vec::with_capacity((self.body.len() - self.offset) / 6 + 1);
        let unread = decimals::read(self.body, self.offset, &mut ids);

        // The last numbers, and all from an unusual separator on, are read one by one.
        let mut rest = self.body.get(unread..)?;
        loop {
            let (id, digits) = number(rest)?;
            ids.push(id);
            rest = match &rest[digits..] {
                [b',', b' ', next @ ..] | [b',', next @ ..] => next,
                other => match other.trim_ascii_start() {
                    [b',', next @ ..] => next.trim_ascii_start(),
                    [b']', after @ ..] => {
                        self.offset = self.body.len() - after.len();
                        return Some(ids);
                    }
                    _ => return None,
                },
            };
        }
    }
}

/// The number at the start of `text`, and its digit count. Token ids have at most seven digits.
fn number(text: &[u8]) -> Option<(u32, usize)> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if !(1..8).contains(&digits) || digits > 1 && text[0] == b'0' {
        return None;
    }
    Some((str::from_utf8(&text[..digits]).ok()?.parse().ok()?, digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(body: &str) -> Option<Vec<u32>> {
        find(body.as_bytes(), "token_ids").map(|list| list.ids)
    }

    #[test]
    fn token_list_parses_ids_of_up_to_seven_digits() {
        let edges = (0..7).flat_map(|power| {
            let ten = 10_u32.pow(power);
            [ten - 1, ten, ten + 1, ten * 42 / 10, ten * 10 - 1]
        });
        let ids: Vec<u32> = edges.collect();

        for gap in [",", ", ", " ,\n\t"] {
            let texts: Vec<String> = ids.iter().map(u32::to_string).collect();
            let body = format!("{{\"model\": \"m\",\"token_ids\":[{}]}}", texts.join(gap));
            assert_eq!(list(&body).as_ref(), Some(&ids), "{body}");
            // The last number stands at the very end of what is there.
            assert_eq!(list(&body[..body.len() - 1]).as_ref(), Some(&ids));
        }
    }

    #[test]
    fn token_list_range_spans_exactly_the_array() {
        let body = "{\"a\":-1.5e3, \"b\":null,\n\"token_ids\": [1, 2 ] , \"c\":[3]}";
        let found = find(body.as_bytes(), "token_ids").unwrap();
        assert_eq!(&body[found.range], "[1, 2 ]");
    }

    #[test]
    fn token_list_search_ends_at_packed_ids() {
        assert_eq!(
            list(r#"{"other":"AQAAAA==","token_ids":[1]}"#),
            Some(vec![1])
        );
        assert_eq!(list(r#"{"token_ids_le":"AQAAAA==","token_ids":[1]}"#), None);
    }

    #[test]
    fn token_list_fast_path_declines_unusual_json() {
        for value in [
            "[]",
            "[1",
            "[1,",
            "[1,]",
            "[1, ]",
            "[,1]",
            "[01]",
            "[1 2]",
            "[-1]",
            "[1.0]",
            "[1e3]",
            "[12345678]",
            "[4294967296]",
            "[null]",
            "[[1]]",
            "null",
            "\"token_ids\"",
        ] {
            assert_eq!(list(&format!("{{\"token_ids\":{value}}}")), None, "{value}");
        }

        for body in [
            "",
            "[]",
            "{}",
            "{\"token\\u005fids\":[1]}",
            "{\"x\":{\"token_ids\":[1]}}",
            "{\"x\":\"a\\\"\",\"token_ids\":[1]}",
        ] {
            assert_eq!(list(body), None, "{body}");
        }
    }
}
