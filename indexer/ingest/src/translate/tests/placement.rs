//! A window in blocks of 4 tokens beside full attention in blocks of 16. A hash is its position.

use proto_model::{GroupBlocksStored, Placement};

use super::*;

/// What an ingestor makes of the first message that it hears.
fn runs_of(window: &[u64], extra_keys: Vec<Vec<ExtraKey>>) -> Vec<GroupBlocksStored> {
    let window = BlockStored {
        group_idx: Some(1),
        spec_kind: Some(CacheSpecKind::SlidingWindow),
        sliding_window: Some(9),
        ..stored(window, 48)
    };
    let full = BlockStored {
        block_size: 16,
        extra_keys: ExtraKeys::Published(extra_keys),
        ..stored(&[16, 32, 48], 48)
    };

    let mut translator = translator("e", ModelSettings::new("m"));
    let pending = run(
        &mut translator,
        &context(),
        3,
        &[DecodedItem::Stored(&window), DecodedItem::Stored(&full)],
    );
    let in_group = |change| match change {
        Change::StoredInGroup(store) => Some(*store),
        _ => None,
    };
    pending
        .message
        .changes
        .into_iter()
        .filter_map(in_group)
        .collect()
}

fn local_before(end: u32) -> LocalHash {
    LocalHash::of(&Vec::from_iter(end - 4..end), &[])
}

#[test]
fn sliding_window_blocks_are_positioned_by_full_attention_block_boundaries() {
    let runs = runs_of(&[12, 16, 44, 48], Vec::new());
    let parents: Vec<_> = runs.iter().map(|run| run.parent).collect();
    assert_eq!(parents, [None, Some(EngineHash(32))]);
    assert_eq!(runs[1].skipped, [36, 40].map(local_before));

    for block in runs.iter().flat_map(|run| &run.blocks) {
        assert_eq!(block.local, local_before(block.hash.0 as u32));
    }
}

#[test]
fn skipped_extra_keys_and_contradictions_leave_positions_unknown() {
    let salted = vec![vec![ExtraKey::Text("salt".into())], vec![], vec![]];
    let runs = runs_of(&[12, 16, 44, 48], salted);
    assert_eq!(runs[0].placement, Placement::Unknown { span: 12 });
    assert_eq!(runs[1].placement, Placement::Inferred { span: 12 });

    let runs = runs_of(&[48, 16], Vec::new());
    assert_eq!(runs[0].placement, Placement::Unknown { span: 12 });
}
