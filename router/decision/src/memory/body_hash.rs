//! Recognizes a request that a client sends again.

use std::ops::Range;

use memchr::{memchr, memmem};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

const STREAM_PREFIX: &[u8] = b"\"stream";

/// Limits the search for the end of `stream_options`.
const MEMBER_BYTES_MAX: usize = 256;

/// Equal for the requests of one API key with the same path and body, whether or not they ask for a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BodyHash(pub(crate) u64);

impl BodyHash {
    /// Every request pays for this, because its body is freed before its response ends. So the body is
    /// searched and not parsed.
    #[must_use]
    pub fn of(key_hash: u64, path: &str, body: &[u8]) -> Self {
        let mut hasher = Xxh3Default::new();
        hasher.update(&key_hash.to_le_bytes());
        hasher.update(&xxh3_64(path.as_bytes()).to_le_bytes());

        let mut rest = body;
        while let Some(member) = next_stream_member(rest) {
            let before = rest[..member.start].trim_ascii_end();
            let after = &rest[member.end..];

            // One of the commas beside the member goes with it.
            if let Some(before) = before.strip_suffix(b",") {
                hasher.update(before);
                rest = after;
            } else {
                hasher.update(&rest[..member.start]);
                rest = after.strip_prefix(b",").unwrap_or(after).trim_ascii_start();
            }
        }
        hasher.update(rest);
        Self(hasher.digest())
    }
}

/// Finds `stream` or `stream_options`. Quotes within strings are escaped, so no prompt looks like them.
fn next_stream_member(json: &[u8]) -> Option<Range<usize>> {
    memmem::find_iter(json, STREAM_PREFIX).find_map(|start| {
        let end_max = json.len().min(start + MEMBER_BYTES_MAX);
        let rest = &json[start + STREAM_PREFIX.len()..end_max];
        let rest = rest.strip_prefix(b"_options").unwrap_or(rest);
        let rest = rest.strip_prefix(b"\"")?.trim_ascii_start();
        let value = rest.strip_prefix(b":")?.trim_ascii_start();

        let value_bytes = match value.first()? {
            b'{' => memchr(b'}', value)? + 1,
            b't' | b'f' | b'n' => value.iter().position(|byte| !byte.is_ascii_lowercase())?,
            _ => return None,
        };
        Some(start..end_max - value.len() + value_bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(body: &str) -> BodyHash {
        BodyHash::of(1, "/", body.as_bytes())
    }

    #[test]
    fn body_hash_leaves_out_streaming() {
        for body in [
            r#"{"stream": true, "a": 1, "b": 2}"#,
            r#"{"stream": true, "stream_options": null, "a": 1, "b": 2}"#,
            r#"{"a": 1, "stream": false, "b": 2}"#,
            r#"{"a": 1, "b": 2,"stream":true,"stream_options":{"include_usage":true}}"#,
        ] {
            assert_eq!(hash(body), hash(r#"{"a": 1, "b": 2}"#), "{body}");
        }
    }

    #[test]
    fn body_hash_tells_keys_paths_and_prompts_apart() {
        assert_ne!(hash("{}"), BodyHash::of(2, "/", b"{}"));
        assert_ne!(hash("{}"), BodyHash::of(1, "/other", b"{}"));
        assert_ne!(
            hash(r#"{"a":"\"stream\":true"}"#),
            hash(r#"{"a":"\"stream\":false"}"#)
        );
    }

    #[test]
    fn body_hash_takes_truncated_bodies() {
        let body = r#"{"stream" : true, "stream_options": {"a": 1}, "b": 2}"#;
        for end in 0..body.len() {
            assert_ne!(hash(&body[..end]), hash(body));
        }
    }
}
