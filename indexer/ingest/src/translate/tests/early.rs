use super::*;

#[test]
fn offloaded_copies_before_the_first_gpu_block_are_kept() {
    let fetched = BlockStored {
        medium: Medium::Cpu,
        block_size: 0,
        ..stored(&[1], 0)
    };
    let computed = stored(&[1], 4);
    let after = |sequence, between: &[DecodedItem<'_>]| {
        let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
        run(
            &mut translator,
            &context,
            0,
            &[DecodedItem::Stored(&fetched)],
        );
        run(&mut translator, &context, sequence, between);
        let events = [DecodedItem::Stored(&computed)];
        run(&mut translator, &context, sequence + 1, &events)
    };

    let entry = after(1, &[]);
    let copy = Change::StoredByHash {
        medium: Medium::Cpu,
        group: 0,
        space: 0,
        hashes: vec![EngineHash(1)],
    };
    assert_eq!(entry.message.changes[0], copy);
    assert_eq!((entry.message.changes.len(), entry.spaces.len()), (2, 1));

    // After a gap or a clearing, the copy may be gone.
    assert_eq!(locals(&after(2, &[])).len(), 1);
    let medium = Some(Medium::Cpu);
    assert_eq!(
        locals(&after(1, &[DecodedItem::Cleared { medium }])).len(),
        1
    );
}
