//! Restores the client's model name in the response of an engine that serves the model under
//! another name.

use bytes::Bytes;
use memchr::memchr;

use crate::response::usage::is_plain_json;

/// Replaces the engine's name wherever it is the value of a key `model`. Generated text stays as it
/// is: quotes within a JSON string are escaped.
pub struct ModelNameRestorer {
    /// Pairs of the field as the engine writes it and as the client gets it: one without a blank
    /// after the colon, and one with.
    fields: [(Vec<u8>, Vec<u8>); 2],
    /// The end of the last part, if it may be the start of such a field.
    held: Vec<u8>,
}

impl ModelNameRestorer {
    /// `served` is the engine's name for the model, and `requested` is the client's.
    #[must_use]
    pub fn new(served: &str, requested: &str) -> Self {
        let field = |blank: &str, name: &str| {
            let value = serde_json::Value::from(name);
            format!("\"model\":{blank}{value}").into_bytes()
        };
        Self {
            fields: ["", " "].map(|blank| (field(blank, served), field(blank, requested))),
            held: Vec::new(),
        }
    }

    /// `None` if the response's body cannot be read here, and passes as it is. `header` gives a
    /// header of the response by its name.
    pub fn for_response<'h>(self, header: impl Fn(&str) -> Option<&'h str>) -> Option<Self> {
        is_plain_json(header).then_some(self)
    }

    /// Rewrites the next part of the body. Unless `is_last`, holds back an end that may be the
    /// start of the field.
    pub fn restore(&mut self, part: &[u8], is_last: bool) -> Bytes {
        let mut bytes = std::mem::take(&mut self.held);
        bytes.extend_from_slice(part);

        let mut restored = Vec::with_capacity(bytes.len());
        let mut rest = &bytes[..];
        while let Some(quote) = memchr(b'"', rest) {
            let (before, quoted) = rest.split_at(quote);
            restored.extend_from_slice(before);

            let mut fields = self.fields.iter();
            if let Some((served, requested)) = fields.find(|(known, _)| quoted.starts_with(known)) {
                restored.extend_from_slice(requested);
                rest = &quoted[served.len()..];
            } else if !is_last && self.may_begin(quoted) {
                self.held = quoted.to_vec();
                return restored.into();
            } else {
                restored.push(b'"');
                rest = &quoted[1..];
            }
        }

        restored.extend_from_slice(rest);
        restored.into()
    }

    fn may_begin(&self, end: &[u8]) -> bool {
        self.fields.iter().any(|(known, _)| known.starts_with(end))
    }

    /// Returns the held-back bytes. Call it if the body ends without a part marked as last.
    pub fn finish(&mut self) -> Bytes {
        std::mem::take(&mut self.held).into()
    }

    /// Whether [`finish`](Self::finish) would return any bytes.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(parts: &[&[u8]]) -> String {
        let mut restorer = ModelNameRestorer::new("q-next", "q");
        let mut body = Vec::new();
        for part in parts {
            body.extend_from_slice(&restorer.restore(part, false));
        }
        body.extend_from_slice(&restorer.finish());
        String::from_utf8(body).unwrap()
    }

    #[test]
    fn model_name_is_restored_across_any_chunking() {
        let answer = concat!(
            r#"data: {"id":"1","model":"q-next","choices":[{"text":"\"model\":\"q-next\""}]}"#,
            "\n\n",
            r#"data: {"model": "q-next", "x": "q-next"}"#,
        );
        let expected = concat!(
            r#"data: {"id":"1","model":"q","choices":[{"text":"\"model\":\"q-next\""}]}"#,
            "\n\n",
            r#"data: {"model": "q", "x": "q-next"}"#,
        );

        for at in 0..=answer.len() {
            let (first, second) = answer.as_bytes().split_at(at);
            assert_eq!(restored(&[first, second]), expected, "cut at {at}");
        }

        let bytes: Vec<&[u8]> = answer.as_bytes().chunks(1).collect();
        assert_eq!(restored(&bytes), expected);
    }

    #[test]
    fn partial_or_longer_model_name_passes_unchanged() {
        assert_eq!(restored(&[br#"{"model":"q-"#]), r#"{"model":"q-"#);
        assert_eq!(
            restored(&[br#"{"model":"q-next2"}"#]),
            r#"{"model":"q-next2"}"#
        );
    }

    #[test]
    fn compressed_answers_pass_as_they_are() {
        let is_read = |encoding: &'static str| {
            let restorer = ModelNameRestorer::new("a", "b");
            let restorer = restorer.for_response(|name| match name {
                "content-type" => Some("application/json"),
                _ => Some(encoding),
            });
            restorer.is_some()
        };

        assert!(is_read("identity"));
        assert!(!is_read("gzip"));
    }
}
