//! Text files as people and their editors save them.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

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
    match bytes.len() as u64 > bytes_max {
        true => Err(io::Error::other(format!("more than {bytes_max} bytes"))),
        false => Ok(bytes),
    }
}

/// Reads UTF-8, or UTF-16 with its byte order mark. The result has no marks at the beginning of a
/// line, where joined files have them too, and every line ends with `\n`.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks();
        let text = char::decode_utf16(units.iter().copied().map(unit)).collect::<Result<_, _>>();
        text.ok().filter(|_| rest.is_empty())
    };
    let text: Option<String> = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => str::from_utf8(bytes).ok().map(str::to_owned),
    };
    let text = text.filter(|text| !text.contains('\0')).ok_or_else(|| {
        let reason = "not UTF-8, and not UTF-16 with a byte order mark; save it as UTF-8";
        io::Error::new(io::ErrorKind::InvalidData, reason)
    })?;
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = text.split_inclusive('\n');
    Ok(lines
        .map(|line| line.trim_start_matches('\u{feff}'))
        .collect())
}

/// The lines that are not empty, trimmed and numbered from 1. A word that begins with `#` opens a
/// comment.
pub fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines()).filter_map(|(number, line)| {
        let begins_word = |at: &usize| {
            line[..*at]
                .chars()
                .next_back()
                .is_none_or(char::is_whitespace)
        };
        let comment = line.match_indices('#').map(|(at, _)| at).find(begins_word);
        let entry = line[..comment.unwrap_or(line.len())].trim();
        (!entry.is_empty()).then_some((number, entry))
    })
}

/// Replaces a leading `~/` with the home folder, unless the path exists as it is written.
pub(super) fn from_home(path: &Path) -> PathBuf {
    let below = path.strip_prefix("~").ok().filter(|_| !path.exists());
    let expanded = below.and_then(|below| Some(std::env::home_dir()?.join(below)));
    expanded.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_save_gives_the_same_entries() {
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
