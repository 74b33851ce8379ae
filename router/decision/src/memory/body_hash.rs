//! Recognizes a request that a client sends again.

use memchr::memchr_iter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Some clients repeat a failed stream without streaming.
const STREAM_MEMBERS: [&[u8]; 4] = [
    b"stream",
    b"stream_options",
    b"include_usage",
    b"continuous_usage_stats",
];

/// The header has the time of the compression.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const GZIP_HEADER_BYTES: usize = 10;

const PUNCTUATION: &[u8] = b"{}[]:, \t\r\n";

/// Equal for the requests of one API key whose path and body are the same, apart from streaming and order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BodyHash(pub(crate) u64);

impl BodyHash {
    /// Every request pays for this, because its body is freed before its response ends. So the body is only
    /// cut at its quotes, and not parsed.
    ///
    /// The hashes of the pieces are added up, because Codex 0.177 orders `client_metadata` anew for each retry.
    #[must_use]
    pub fn of(key_hash: u64, path: &str, body: &[u8]) -> Self {
        let mut sum = xxh3_64_with_seed(path.as_bytes(), key_hash);
        if body.starts_with(GZIP_MAGIC)
            && let Some(compressed) = body.get(GZIP_HEADER_BYTES..)
        {
            return Self(xxh3_64_with_seed(compressed, sum));
        }

        let mut start = 0;
        let mut previous_hash = 0;
        let mut is_stream_value = false;

        for end in memchr_iter(b'"', body).chain([body.len()]) {
            let piece = without_punctuation(&body[start..end]);
            let follows_name = body.get(start) == Some(&b':');
            start = end + 1;

            // A number is tied to its name, so that swapping two numbers makes another request.
            let hash = xxh3_64_with_seed(piece, if follows_name { previous_hash } else { 0 });
            previous_hash = if piece.is_empty() { 0 } else { hash };

            let is_stream_name = STREAM_MEMBERS.contains(&piece);
            if !(piece.is_empty() || is_stream_name || is_stream_value) {
                sum = sum.wrapping_add(hash);
            }
            is_stream_value = is_stream_name;
        }
        Self(sum)
    }
}

/// The punctuation around a value depends on its place.
fn without_punctuation(piece: &[u8]) -> &[u8] {
    let is_content = |byte: &u8| !PUNCTUATION.contains(byte);
    let start = piece.iter().position(is_content).unwrap_or(0);
    let end = piece
        .iter()
        .rposition(is_content)
        .map_or(0, |last| last + 1);
    &piece[start..end]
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
        assert_ne!(hash(r#"{"n":9,"k":1}"#), hash(r#"{"n":1,"k":9}"#));
        assert_ne!(hash("{}"), BodyHash::of(2, "/", b"{}"));
        assert_ne!(hash("{}"), BodyHash::of(1, "/other", b"{}"));
        assert_ne!(
            hash(r#"{"a":"\"stream\":true"}"#),
            hash(r#"{"a":"\"stream\":false"}"#)
        );
    }

    #[test]
    fn body_hash_ignores_the_order_of_members() {
        assert_eq!(
            hash(r#"{"n":1,"client_metadata":{"a":"{\"x\":0}","b":"y"}}"#),
            hash(r#"{"client_metadata":{"b":"y","a":"{\"x\":0}"},"n":1}"#)
        );
    }

    #[test]
    fn body_hash_leaves_out_the_time_of_a_compression() {
        let gzip =
            |time, data| BodyHash::of(1, "/", &[0x1f, 0x8b, 8, 0, time, 0, 0, 0, 0, 3, data]);
        assert_eq!(gzip(1, 7), gzip(2, 7));
        assert_ne!(gzip(1, 7), gzip(1, 8));
    }

    #[test]
    fn body_hash_takes_truncated_bodies() {
        let body = r#"{"stream" : true, "stream_options": {"a": 1}, "b": 2"#;
        for end in 0..body.len() {
            assert_ne!(hash(&body[..end]), hash(body));
        }
    }
}
