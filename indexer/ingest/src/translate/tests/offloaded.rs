//! The finding about offloaded blocks beyond their share.

use super::*;

#[test]
fn offload_tier_over_its_quota_is_a_finding_until_the_engine_restarts() {
    let mut context = context();
    context.offloaded = OffloadedLimits::new(MediumLifetimes::default(), 128);
    let mut translator = translator_from_start(&context);

    let mut event = stored(&[1, 2, 3], 12);
    event.medium = Medium::Cpu;
    one(&mut translator, &context, event);

    let removal = Change::Removed {
        medium: Medium::Cpu,
        group: 0,
        hashes: vec![EngineHash(1)],
    };
    let duplicate = run(&mut translator, &context, 3, &[]);
    assert_eq!(duplicate.message.changes, [], "the store would drop them");

    let next = run(&mut translator, &context, 4, &[]);
    assert_eq!(next.message.changes, [removal]);
    let seen = &context.findings.list()[0].seen;
    assert!(seen.starts_with("more than 2 blocks on cpu"), "{seen}");

    run(&mut translator, &context, 0, &[]);
    assert_eq!(context.findings.list(), []);
}
