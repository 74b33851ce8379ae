//! Appends a suffix to the ids of stored objects in a response.

use bytes::Bytes;
use memchr::memchr2;

use crate::response::usage::is_plain_json;

/// A longer string is no key, id or URL of an object.
const STRING_BYTES_MAX: usize = 512;

/// Rewrites the `id` and the `previous_response_id` of the object that a JSON response or an event's
/// `response` describes, and the object's id in a `url` such as `/v1/images/ID/content`.
///
/// It follows the JSON's structure, because a client can put the same keys into `metadata`, and must not
/// get a suffix for an id of its choice.
pub struct ObjectIdSuffixer {
    suffix_of: Box<dyn Fn(&str) -> String + Send + Sync>,
    depth: usize,
    /// The open object at depth 2 is an event's `response`.
    is_in_response: bool,
    /// The key whose value comes next.
    key: Key,
    position: Position,
    /// The open string or the last one, cut after [`STRING_BYTES_MAX`].
    string: Vec<u8>,
    /// The object's own id, once it has passed.
    id: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    Id,
    PreviousId,
    Response,
    Url,
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Outside,
    InString,
    AfterBackslash,
}

impl ObjectIdSuffixer {
    /// A suffix must need no escapes in JSON or in a URL.
    pub fn new(suffix_of: impl Fn(&str) -> String + Send + Sync + 'static) -> Self {
        Self {
            suffix_of: Box::new(suffix_of),
            depth: 0,
            is_in_response: false,
            key: Key::Other,
            position: Position::Outside,
            string: Vec::new(),
            id: String::new(),
        }
    }

    /// Whether a response's body can be rewritten. `header` gives a header of the response by its name.
    pub fn reads<'h>(header: impl Fn(&str) -> Option<&'h str>) -> bool {
        is_plain_json(header)
    }

    /// Rewrites the next part of the body. Nothing is held back.
    pub fn rewrite(&mut self, part: Bytes) -> Bytes {
        let mut rewritten = Vec::new();
        let mut copied = 0;
        let mut position = self.skip_long_string(&part, 0);

        while let Some(byte) = part.get(position) {
            if let Some(suffix) = self.suffix_before(*byte) {
                rewritten.extend_from_slice(&part[copied..position]);
                rewritten.extend_from_slice(suffix.as_bytes());
                copied = position;
            }
            self.advance(*byte);
            position = self.skip_long_string(&part, position + 1);
        }

        if rewritten.is_empty() {
            return part;
        }
        rewritten.extend_from_slice(&part[copied..]);
        rewritten.into()
    }

    fn is_in_short_string(&self) -> bool {
        self.position == Position::InString && self.string.len() < STRING_BYTES_MAX
    }

    /// The next position that matters.
    fn skip_long_string(&self, part: &[u8], position: usize) -> usize {
        if self.position != Position::InString || self.is_in_short_string() {
            return position;
        }
        memchr2(b'"', b'\\', &part[position..]).map_or(part.len(), |skipped| position + skipped)
    }

    fn suffix_before(&mut self, byte: u8) -> Option<String> {
        if !self.is_in_short_string() || self.string.is_empty() {
            return None;
        }

        match (self.key, byte) {
            (Key::Id | Key::PreviousId, b'"') => {
                let id = str::from_utf8(&self.string).ok()?;
                if self.key == Key::Id {
                    id.clone_into(&mut self.id);
                }
                Some((self.suffix_of)(id))
            }
            (Key::Url, b'/') if self.is_path_of_object() => Some((self.suffix_of)(&self.id)),
            _ => None,
        }
    }

    /// A URL with a host names a file in other storage, and stays as it is.
    fn is_path_of_object(&self) -> bool {
        let collection = self.string.strip_suffix(self.id.as_bytes());
        !self.id.is_empty()
            && collection.is_some_and(|path| path.starts_with(b"/v1/") && path.ends_with(b"/"))
    }

    fn advance(&mut self, byte: u8) {
        match (self.position, byte) {
            (Position::Outside, _) => self.advance_outside(byte),
            (Position::InString, b'"') => self.position = Position::Outside,
            (Position::InString, b'\\') => self.keep(byte, Position::AfterBackslash),
            (Position::InString | Position::AfterBackslash, _) => {
                self.keep(byte, Position::InString);
            }
        }
    }

    fn keep(&mut self, byte: u8, next: Position) {
        if self.string.len() < STRING_BYTES_MAX {
            self.string.push(byte);
        }
        self.position = next;
    }

    fn advance_outside(&mut self, byte: u8) {
        match byte {
            b'"' => {
                self.string.clear();
                self.position = Position::InString;
            }
            b':' => self.key = self.last_string_as_key(),
            b'{' | b'[' => {
                self.depth += 1;
                if self.depth == 2 {
                    self.is_in_response = self.key == Key::Response;
                }
                self.key = Key::Other;
            }
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                self.key = Key::Other;
            }
            b',' => self.key = Key::Other,
            _ => {}
        }
    }

    fn last_string_as_key(&self) -> Key {
        let is_of_object = self.depth == 1 || (self.depth == 2 && self.is_in_response);
        match self.string.as_slice() {
            b"id" if is_of_object => Key::Id,
            b"previous_response_id" if is_of_object => Key::PreviousId,
            b"response" => Key::Response,
            b"url" => Key::Url,
            _ => Key::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `marked` has a `+` wherever a suffix belongs.
    fn check_in_any_chunks(marked: &str) {
        let body = marked.replace('+', "");

        for bytes in [1, 2, 7, body.len()] {
            let mut suffixer = ObjectIdSuffixer::new(|_| "+".to_owned());
            let parts = body.as_bytes().chunks(bytes).map(Bytes::copy_from_slice);
            let rewritten: Vec<u8> = parts.flat_map(|part| suffixer.rewrite(part)).collect();

            assert_eq!(String::from_utf8(rewritten).unwrap(), marked);
        }
    }

    #[test]
    fn object_ids_get_their_suffix_in_json_events_and_own_urls() {
        let long = "\\\"x".repeat(STRING_BYTES_MAX);
        for marked in [
            r#"{"id" : "r1+","previous_response_id":"r0+"}"#,
            &format!(r#"{{"instructions":"{long}","id":"r1+"}}"#),
            "event: response.created\ndata: {\"response\":{\"id\":\"r1+\"}}\n\n\
             : keep-alive\n\ndata: {\"item\":{\"id\":\"m1\"},\"response\":{\"id\":\"r1+\"}}\n\n",
            r#"{"id":"i1+","data":[{"url":"/v1/images/i1+/content"},{"url":"https://a/i1/b"}]}"#,
        ] {
            check_in_any_chunks(marked);
        }
    }

    #[test]
    fn object_ids_that_a_client_can_choose_get_no_suffix() {
        for marked in [
            r#"{"metadata":{"id":"r0","previous_response_id":"r0"},"id":"r1+"}"#,
            r#"{"metadata":{"response":{"id":"r0"}},"previous_response_id":null,"user":"r0"}"#,
            r#"{"response":{"metadata":{"id":"r0"},"text":"\",\"id\":\"r0"}}"#,
            r#"{"id":"i1+","metadata":{"url":"/v1/images/i0/content"}}"#,
        ] {
            check_in_any_chunks(marked);
        }
    }
}
