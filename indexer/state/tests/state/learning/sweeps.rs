//! The fifth rules: a gap only links, and a command begins a sweep.

use super::*;

fn with_rules(rules: Rules) -> Bench {
    Bench::with(StateLimits {
        rules,
        ..StateLimits::default()
    })
}

impl Bench {
    fn sweep(&mut self, medium: Medium, above: u64) -> Vec<Delta> {
        self.apply(&Command::Sweep(Sweep {
            publisher: publisher(self.engine),
            medium,
            above,
        }))
    }

    fn switch_to(&mut self, rules: Rules) {
        let configuration = Configuration {
            history: HistoryId(1),
            rules,
            blocks: 100,
        };
        self.apply(&Command::Configure {
            configuration,
            is_restored: false,
        });
    }
}

#[test]
fn sequence_gap_keeps_blocks_and_their_copy_counts() {
    let mut bench = with_rules(Rules::FIFTH);
    bench.send([chain(None, &[1, 2]), copied(Medium::Cpu, 0, 1)]);
    bench.lose_message();
    bench.send([chain(None, &[1]), removed(&[1])]);
    assert_eq!(bench.trust(), Trust::Suspect);

    bench.turn_over(2);
    assert_eq!(
        bench.trust(),
        Trust::Partial,
        "the tier has no revalidation"
    );
    assert_eq!(bench.matched(&[1, 2]), 2);
    assert!(bench.holds(Medium::Cpu, key(&[1])));
}

#[test]
fn second_gap_needs_a_full_revalidation_and_drops_pending_ancestry_queries() {
    let mut bench = with_rules(Rules::FIFTH);
    bench.send([chain(None, &[1])]);
    bench.lose_message();
    bench.send([chain(Some(7), &[8])]);
    assert_eq!(bench.asked(), [7]);

    bench.lose_message();
    assert!(bench.asked().is_empty());
    bench.turn_over(2);
    assert_eq!(bench.trust(), Trust::Suspect);
    bench.turn_over(2);
    assert_eq!(bench.trust(), Trust::Partial);
}

#[test]
fn sweep_starts_only_above_its_block_limit_and_is_not_restarted_while_running() {
    let mut bench = with_rules(Rules::FIFTH);
    bench.send([chain(None, &[1, 2, 3])]);
    assert_eq!(bench.sweep(Medium::Gpu, 3), []);

    bench.sweep(Medium::Gpu, 2);
    assert_eq!(bench.trust(), Trust::Suspect);
    bench.turn_over(2);
    assert_eq!(bench.sweep(Medium::Gpu, 2), []);

    bench.turn_over(1);
    assert_eq!((bench.matched(&[1]), bench.trust()), (0, Trust::Partial));
    assert_eq!(bench.sweep(Medium::Gpu, 2), []);
}

#[test]
fn sweep_is_ignored_in_an_older_store_format() {
    let mut bench = with_rules(Rules::FOURTH);
    bench.send([chain(None, &[1, 2, 3])]);
    assert_eq!(bench.sweep(Medium::Gpu, 0), []);
}

#[test]
fn cpu_sweep_spares_blocks_recently_on_the_gpu() {
    let offloaded = |hash| [chain(None, &[hash]), copied(Medium::Cpu, 0, hash)];
    let mut bench = with_rules(Rules::FIFTH);
    for hash in 1..=4 {
        bench.send(offloaded(hash));
    }
    bench.send([removed(&[1, 2])]);
    bench.sweep(Medium::Cpu, 3);

    // Block 2 is loaded and evicted again, 3 is evicted, and 4 stays on the GPU.
    bench.send([chain(None, &[2]), removed(&[2, 3])]);
    for hash in 11..=14 {
        bench.send(offloaded(hash));
        bench.send([evicted(Medium::Cpu, 0, hash)]);
    }

    assert_eq!(bench.trust(), Trust::Partial);
    let held = [1, 2, 3, 4].map(|hash| bench.holds(Medium::Cpu, key(&[hash])));
    assert_eq!(held, [false, true, true, true]);
}

#[test]
fn format_upgrade_resumes_linking_for_tiered_and_hybrid_engines() {
    for (more, expected) in [
        (chain(Some(1), &[2]), LearningPhase::Done),
        (copied(Medium::Cpu, 0, 1), LearningPhase::Linking),
        (copied(Medium::Gpu, STATES, 1), LearningPhase::Linking),
    ] {
        let mut bench = Bench::warm();
        bench.send([chain(None, &[1]), more]);
        bench.turn_over(2);
        bench.turn_over(2);
        assert_eq!(bench.phase(), Some(LearningPhase::Done));

        bench.switch_to(Rules::FIFTH);
        assert_eq!(bench.phase(), Some(expected));
    }
}

#[test]
fn running_sweep_continues_after_a_format_upgrade() {
    let mut bench = with_rules(Rules::FOURTH);
    bench.send([chain(None, &[1, 2])]);
    bench.lose_message();
    bench.turn_over(1);

    bench.switch_to(Rules::FIFTH);
    let learning = bench.replica.learning[&publisher(0)];
    assert!(learning.sweeping.contains(Medium::Gpu));
    bench.turn_over(1);
    assert_eq!((bench.matched(&[1]), bench.trust()), (0, Trust::Partial));
}
