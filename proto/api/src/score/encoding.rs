//! Converts request bodies to UTF-8.

use bytes::Bytes;
use encoding_rs::{UTF_16BE, UTF_16LE};

/// Detects the encoding as Python's JSON parser does: by a byte order mark, or else by the position
/// of the zero byte in the first character. UTF-8 is not copied.
#[must_use]
pub fn json_in_utf8(text: Bytes) -> Bytes {
    let encoding = match text[..] {
        [0xef, 0xbb, 0xbf, ..] => return text.slice(3..),
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => UTF_16LE,
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => UTF_16BE,
        _ => return text,
    };
    let (decoded, _) = encoding.decode_with_bom_removal(&text);
    decoded.into_owned().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Input, ScoreQuery, v1};

    #[test]
    fn chat_body_decodes_from_utf8_and_utf16_with_or_without_bom() {
        let json = "{\"a\": \"\u{e9}\u{1f600}\"}";
        let units = |to: fn(u16) -> [u8; 2]| json.encode_utf16().flat_map(to).collect::<Vec<_>>();
        let (little, big) = (units(u16::to_le_bytes), units(u16::to_be_bytes));

        for body in [
            json.as_bytes().to_vec(),
            [&[0xef, 0xbb, 0xbf], json.as_bytes()].concat(),
            [&[0xff, 0xfe], &little[..]].concat(),
            [&[0xfe, 0xff], &big[..]].concat(),
            little,
            big,
        ] {
            let request = v1::ScoreRequest {
                input: Some(v1::score_request::Input::Chat(body.into())),
                ..Default::default()
            };

            let Input::Chat(read) = ScoreQuery::try_from(request).unwrap().input else {
                panic!("no chat")
            };
            assert_eq!(read, json);
        }

        for odd in [&b""[..], b"\0", b"\xff\xfe{", b"\0\0"] {
            let _ = json_in_utf8(Bytes::from_static(odd));
        }
    }
}
