//! The labels under which decisions show conversations.
//!
//! A client's id for a conversation may be a user's e-mail address or a session's secret, so only a
//! fingerprint of it leaves the picker. An operator who knows the id can still search for it.

use sha2::{Digest, Sha256};

/// The label of a conversation that a client has named: `id-` and the first twelve hexadecimal
/// digits of the id's SHA-256.
#[must_use]
pub fn label_of_conversation_id(id: &str) -> String {
    format!("id-{}", fingerprint(id.as_bytes()))
}

/// The same for an id as it stands between the quotes of a JSON string. Operators search for an id as
/// its client knows it.
#[must_use]
pub fn label_of_conversation_name(json: &str) -> String {
    let unescaped = json
        .contains('\\')
        .then(|| serde_json::from_str::<String>(&format!("\"{json}\"")));
    label_of_conversation_id(unescaped.and_then(Result::ok).as_deref().unwrap_or(json))
}

/// The label of a conversation that is known only by the hash of its prompt's beginning.
#[must_use]
pub fn label_of_conversation_opening(hash: u64) -> String {
    format!("prompt-{}", fingerprint(&hash.to_le_bytes()))
}

/// The label that an operator means by `text`, which is a label or a client's id.
#[must_use]
pub fn conversation_label(text: &str) -> String {
    let is_fingerprint =
        |digits: &str| digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());

    match text.split_once('-') {
        Some(("id" | "prompt", digits)) if is_fingerprint(digits) => text.to_owned(),
        _ => label_of_conversation_id(text),
    }
}

fn fingerprint(bytes: &[u8]) -> String {
    let mut number = [0; 8];
    number[2..].copy_from_slice(&Sha256::digest(bytes)[..6]);
    format!("{:012x}", u64::from_be_bytes(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_from_a_body_is_json_unescaped() {
        for (json, id) in [
            (r#"jos\u00e9 \"x\""#, "josé \"x\""),
            ("plain", "plain"),
            (r"broken\", r"broken\"),
        ] {
            assert_eq!(
                label_of_conversation_name(json),
                label_of_conversation_id(id)
            );
        }
    }

    #[test]
    fn a_conversation_is_found_by_its_id_and_by_its_label() {
        // The digits are those of the test vector in FIPS 180.
        assert_eq!(label_of_conversation_id("abc"), "id-ba7816bf8f01");
        assert_eq!(conversation_label("abc"), "id-ba7816bf8f01");
        assert_eq!(conversation_label("id-ba7816bf8f01"), "id-ba7816bf8f01");
        assert_eq!(conversation_label("id-7"), label_of_conversation_id("id-7"));

        let recognised = label_of_conversation_opening(7);
        assert_eq!(conversation_label(&recognised), recognised);
    }
}
