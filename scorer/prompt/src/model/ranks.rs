//! Describes a vocabulary in the style of `tiktoken` to the `tokenizers` library.
//!
//! Such a vocabulary is only a list of tokens. Two neighbours merge if their bytes together are a
//! token, and the token with the lowest rank goes first. So each split of a token into two tokens is
//! a merge, as in the `TikTokenConverter` of `transformers`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value, json};

/// The content of an equivalent `tokenizer.json`. `tokens` has each token's rank and its bytes in
/// base64, by rank. The token of rank 0 gets `first_id`.
pub(super) fn tokenizer_json<'a>(
    tokens: impl IntoIterator<Item = (usize, &'a str)>,
    first_id: u32,
    pattern: &str,
) -> Result<Value, String> {
    let ids = ids_by_token(tokens, first_id)?;

    let mut merges = Vec::new();
    for token in ids.keys() {
        for (offset, _) in token.char_indices().skip(1) {
            let (left, right) = token.split_at(offset);
            if ids.contains_key(left) && ids.contains_key(right) {
                merges.push(json!([left, right]));
            }
        }
    }

    let split = json!({
        "type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false,
    });
    let bytes = json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false,
    });
    let mut json = json!({
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [split, bytes]},
        // A pre-token that is a token is taken whole, even if no merges lead to it.
        "model": {"type": "BPE", "ignore_merges": true},
    });
    json["model"]["vocab"] = ids.into();
    json["model"]["merges"] = merges.into();
    Ok(json)
}

/// The map keeps the order of the ranks.
fn ids_by_token<'a>(
    tokens: impl IntoIterator<Item = (usize, &'a str)>,
    first_id: u32,
) -> Result<Map<String, Value>, String> {
    let alphabet = alphabet();

    let mut ids = Map::new();
    for (rank, encoded) in tokens {
        if rank != ids.len() {
            return Err(format!("found rank {rank}, expected {}", ids.len()));
        }
        let Ok(bytes) = BASE64_STANDARD.decode(encoded) else {
            return Err(format!("the token of rank {rank} is not base64"));
        };

        let token = bytes.iter().map(|byte| alphabet[usize::from(*byte)]);
        let id = first_id as usize + rank;
        if ids.insert(token.collect(), id.into()).is_some() {
            return Err(format!("the token of rank {rank} is listed twice"));
        }
    }

    // The library would silently drop such a byte from every text.
    let is_missing = |letter: &char| !ids.contains_key(&letter.to_string());
    match alphabet.iter().position(is_missing) {
        Some(byte) => Err(format!("byte {byte} has no token")),
        None => Ok(ids),
    }
}

/// The character by which `tokenizer.json` spells each byte.
fn alphabet() -> Vec<char> {
    let mut substitutes = '\u{100}'..;
    (0..=u8::MAX)
        .filter_map(|byte| match byte {
            b'!'..=b'~' | 0xa1..=0xac | 0xae.. => Some(char::from(byte)),
            _ => substitutes.next(),
        })
        .collect()
}
