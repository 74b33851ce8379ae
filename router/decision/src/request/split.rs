//! Orders the targets of a traffic split for one conversation, by weighted rendezvous hashing.
//!
//! Nothing is remembered, so all pickers agree. A target's place depends only on its own name and weight. So a
//! higher weight moves conversations only to that target, and a lost target gives up only its own.
//!
//! The hashes must stay the same between releases, or an upgrade would move conversations.

use common_openai::{ApiPath, BodyMemberName, without_ignored};
use memchr::memchr;
use pool_discovery::TargetModel;
use serde::de::IgnoredAny;
use serde_json::Deserializer;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ParsedRequest;
use super::prompt_hashes::conversation_name;
use crate::RouteRequest;

/// The same for all turns of a conversation, and for the sub-agents of a session. Any other request is a
/// conversation of its own.
pub(super) fn conversation_key(route: &RouteRequest, request: &ParsedRequest<'_>) -> u64 {
    match conversation_name(route, request) {
        Some(name) => xxh3_64(name.as_bytes()),
        None => first_turn_hash(request).unwrap_or_else(|| xxh3_64(route.request_id.as_bytes())),
    }
}

/// The conversation's own target comes first, and targets of weight 0 come last.
pub(super) fn ranked(targets: &[TargetModel], conversation: u64) -> Vec<TargetModel> {
    let score = |target: &TargetModel| {
        let hash = xxh3_64_with_seed(target.name.as_bytes(), conversation) as u32;
        let between_0_and_1 = (f64::from(hash) + 1.0) / (f64::from(u32::MAX) + 2.0);
        f64::from(target.weight) / -between_0_and_1.ln()
    };

    let mut targets = targets.to_vec();
    targets.sort_by(|one, other| score(other).total_cmp(&score(one)));
    targets
}

/// Hashes a chat's system text and its messages before the first answer. The opening of `prompt_hashes` would
/// not do, because it changes with the tools, and in the turn after a short greeting.
fn first_turn_hash(request: &ParsedRequest<'_>) -> Option<u64> {
    let (body, fields) = request.text()?;
    let prompt = fields.prompt_range(request.path)?;
    let user_messages = fields
        .turns
        .iter()
        .filter(|turn| prompt.contains(&turn.at.start))
        .skip_while(|turn| !turn.is_from_user)
        .take_while(|turn| turn.is_from_user);

    let is_one_message = request.path == ApiPath::Responses && body[prompt.start] == b'"';
    let end = if is_one_message {
        prompt.end
    } else {
        user_messages.last()?.at.end
    };

    let parts = [
        fields.at(BodyMemberName::System),
        fields.at(BodyMemberName::Instructions),
        Some(prompt.start..end),
    ];
    let hashes = parts
        .into_iter()
        .flatten()
        .map(|part| hash_of_texts(&without_ignored(body, part, &fields.ignored)));
    Some(hashes.fold(0, u64::wrapping_add))
}

/// Hashes the string values in a piece of JSON, in any order and without roles and types. Clients reorder a
/// message's keys between turns, and write its text as a string or as a list of parts.
fn hash_of_texts(mut json: &[u8]) -> u64 {
    let mut hash = 0_u64;
    let mut key: &[u8] = b"";

    while let Some(start) = memchr(b'"', json) {
        let mut values = Deserializer::from_slice(&json[start..]).into_iter::<IgnoredAny>();
        if !matches!(values.next(), Some(Ok(_))) {
            break;
        }
        let (string, rest) = json[start..].split_at(values.byte_offset());
        json = rest;

        if rest.trim_ascii_start().starts_with(b":") {
            key = string;
        } else if !matches!(key, br#""role""# | br#""type""#) {
            hash = hash.wrapping_add(xxh3_64(string));
        }
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The targets of 4,000 conversations.
    fn chosen(weights: &[(&str, u32)]) -> Vec<String> {
        let targets = Vec::from_iter(weights.iter().map(|(name, weight)| TargetModel {
            name: (*name).to_owned(),
            weight: *weight,
        }));
        let keys = (0..4000).map(|number| xxh3_64(format!("session {number}").as_bytes()));
        keys.map(|key| ranked(&targets, key).remove(0).name)
            .collect()
    }

    fn moves_only_to(target: &str, before: &[String], after: &[String]) -> bool {
        before
            .iter()
            .zip(after)
            .all(|(old, new)| old == new || new == target)
    }

    #[test]
    fn a_growing_canary_gets_its_share_and_keeps_its_conversations() {
        let mut before = chosen(&[("v1", 1)]);
        for percent in [0, 1, 20, 50, 100] {
            let after = chosen(&[("v2", percent), ("v1", 100 - percent)]);
            let share = after.iter().filter(|name| *name == "v2").count() as f64 / 40.0;
            assert!((share - f64::from(percent)).abs() < 2.5, "{share}");
            assert!(moves_only_to("v2", &before, &after));
            before = after;
        }
    }

    #[test]
    fn message_hash_is_equal_for_plain_text_string_content_and_content_parts() {
        let text = hash_of_texts(br#""a \"b\": c""#);
        for message in [
            r#"[{"role":"user","content":"a \"b\": c"}"#,
            r#"[{"content" : [{"text": "a \"b\": c", "type": "text"}], "role": "user"}"#,
        ] {
            assert_eq!(hash_of_texts(message.as_bytes()), text);
        }
        assert_ne!(hash_of_texts(br#""a \"b\": d""#), text);
    }

    #[test]
    fn a_third_target_moves_no_conversation_between_the_others() {
        let before = chosen(&[("a", 3), ("c", 1)]);
        let after = chosen(&[("c", 10), ("b", 20), ("a", 30)]);
        assert!(moves_only_to("b", &before, &after));
    }
}
