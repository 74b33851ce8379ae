//! Decodes configuration and key files as text, allowing for the ways in which editors save them.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use encoding_rs::UTF_8;

/// The text of a file that people write, as [`decode_text`] gives it. Fails if the file has more
/// than `bytes_max` bytes.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<String> {
    decode_text(&read_bounded(path, bytes_max)?)
}

/// The bytes of a file as they are. Fails if there are more than `bytes_max`.
pub fn read_bounded(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(from_home(path))?;
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;

    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Reads UTF-8, or UTF-16 with its byte order mark. Line ends become `\n`.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let (text, _, has_errors) = UTF_8.decode(bytes);

    // UTF-16 without a byte order mark can pass as UTF-8, but it has zero bytes.
    if has_errors || text.contains('\0') {
        let reason = "not UTF-8, and not UTF-16 with a byte order mark; save it as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(with_plain_lines(&text))
}

/// As [`decode_text`], but an invalid byte becomes U+FFFD, so that it spoils only its own line.
#[must_use]
pub fn decode_text_lossily(bytes: &[u8]) -> String {
    with_plain_lines(&UTF_8.decode(bytes).0)
}

/// Concatenated files have a byte order mark for each part.
fn with_plain_lines(text: &str) -> String {
    text.replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace('\u{feff}', "")
}

/// The lines that are not empty, trimmed and numbered from 1. A word that begins with `#` opens a
/// comment.
pub fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines())
        .map(|(number, line)| (number, without_comment(line).trim()))
        .filter(|(_, entry)| !entry.is_empty())
}

fn without_comment(line: &str) -> &str {
    for (index, _) in line.match_indices('#') {
        let before = &line[..index];
        if before.is_empty() || before.ends_with(char::is_whitespace) {
            return before;
        }
    }
    line
}

/// Replaces a leading `~/` with the home folder, unless the path exists as it is written.
#[must_use]
pub fn from_home(path: &Path) -> PathBuf {
    if let Ok(below_home) = path.strip_prefix("~")
        && !path.exists()
        && let Some(home) = std::env::home_dir()
    {
        return home.join(below_home);
    }
    path.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_entries_are_independent_of_encoding_and_line_endings() {
        let clean = "# Müller\nsk-a#1\t# old\n\n  sk-b name=ann \n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            let text = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
            text.encode_utf16().flat_map(bytes).collect()
        };

        for saved in [
            clean.into(),
            clean.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{}", clean.replace('\n', "\n\u{feff}")).into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let text = decode_text(&saved).unwrap();
            let found: Vec<_> = entries(&text).collect();
            assert_eq!(found, [(2, "sk-a#1"), (4, "sk-b name=ann")]);
        }

        for other in [&b"M\xfcller"[..], b"s\0k\0", b"\xff\xfes\0k"] {
            assert!(
                decode_text(other)
                    .unwrap_err()
                    .to_string()
                    .contains("UTF-8")
            );
        }
    }
}
