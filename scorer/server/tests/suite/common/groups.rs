//! Engines with several KV-cache groups.

use proto_model::{
    CacheGroup, Change, Command, EngineHash, EventsCommand, Extras, GroupNeeds, KeySpace, Medium,
    Message, Publisher, Timestamp,
};

use super::{World, space, stored};

/// The space of a group with such needs, in a model of blocks of 4 tokens.
pub(crate) fn group(number: u16, needs: GroupNeeds) -> KeySpace {
    KeySpace {
        extras: Extras::Group(CacheGroup { number, needs }),
        ..space("m", None, 4)
    }
}

/// The engine's hashes of a prompt's blocks.
fn hashes(prompt: &[u32]) -> Vec<EngineHash> {
    match stored(&space("m", None, 4), prompt, Medium::Gpu) {
        Change::Stored { blocks, .. } => blocks.iter().map(|block| block.hash).collect(),
        _ => Vec::new(),
    }
}

/// The first message of an engine: full attention holds the whole prompt, and
/// each group the blocks that are given with it, counted from 1.
pub(crate) async fn publish_groups(
    world: &World,
    engine: &Publisher,
    prompt: &[u32],
    groups: &[(KeySpace, &[usize])],
) {
    let full = space("m", None, 4);
    let all = hashes(prompt);
    let mut spaces = vec![full.clone()];
    let mut changes = Vec::new();
    for (space, blocks) in groups {
        changes.push(Change::StoredByHash {
            medium: Medium::Gpu,
            group: space.group().expect("a group's space").number,
            space: u16::try_from(spaces.len()).expect("few"),
            hashes: blocks.iter().map(|block| all[block - 1]).collect(),
        });
        spaces.push(space.clone());
    }
    changes.push(stored(&full, prompt, Medium::Gpu));
    let message = Message {
        sequence: 0,
        timestamp: Timestamp(1),
        stream: None,
        changes,
    };
    world
        .append(Command::Events(EventsCommand {
            publisher: engine.clone(),
            model: "m".to_owned(),
            spaces,
            messages: vec![message],
        }))
        .await;
}
