//! Recovery from missed events, rule by rule. A block's hash and its local hash are one number here.
//!
//! These tests have the fourth rules, whose logs must replay as they did. `sweeps` has what the fifth change.

mod layouts;
mod sweeps;

use indexer_state::{State, StateLimits};
use proto_model::*;

use crate::random_commands::reload;
use crate::support::*;

/// The group of `space(3)`, which keeps Mamba states.
const STATES: u16 = 5;

/// One engine's view of a state. Every command is also applied to a copy from an image.
struct Bench {
    limits: StateLimits,
    state: State,
    replica: Replica,
    engine: u32,
}

fn learning_limits() -> StateLimits {
    StateLimits {
        rules: Rules::FOURTH,
        ..StateLimits::default()
    }
}

impl Bench {
    fn with(limits: StateLimits) -> Self {
        Self {
            state: State::new(limits.clone()),
            limits,
            replica: Replica::default(),
            engine: 0,
        }
    }

    fn cold() -> Self {
        Self::with(learning_limits())
    }

    fn warm() -> Self {
        let mut bench = Self::cold();
        bench.lose_message();
        bench
    }

    fn apply(&mut self, command: &Command) -> Vec<Delta> {
        let mut deltas_of_copy = Vec::new();
        reload(&self.state, self.limits.clone()).apply(command, &mut deltas_of_copy);

        let mut deltas = Vec::new();
        assert_eq!(self.state.apply(command, &mut deltas).refused, None);
        assert_eq!(deltas, deltas_of_copy);

        deltas.iter().for_each(|delta| self.replica.apply(delta));
        let view: Vec<_> = self.state.view().collect();
        assert_eq!(Replica::of(&view).now(), self.replica.now());
        deltas
    }

    fn cursor(&self) -> Option<Cursor> {
        self.state.cursor(&publisher(self.engine))
    }

    fn next(&self) -> u64 {
        self.cursor().map_or(0, |cursor| cursor.next)
    }

    fn send_in(&mut self, spaces: Vec<KeySpace>, changes: Vec<Change>) {
        self.apply(&Command::Events(EventsCommand {
            publisher: publisher(self.engine),
            model: "m".to_owned(),
            spaces,
            messages: vec![message(self.next(), self.next() + 1, changes)],
        }));
    }

    fn send(&mut self, changes: impl Into<Vec<Change>>) {
        self.send_in(spaces(), changes.into());
    }

    fn lose_message(&mut self) -> Command {
        let gap = Command::Gap {
            publisher: publisher(self.engine),
            incarnation: self.cursor().map(|cursor| cursor.incarnation),
            next: self.next() + 1,
        };
        self.apply(&gap);
        gap
    }

    fn answer(&mut self, prompt: &[u64]) -> Vec<Delta> {
        self.apply(&Command::Answer(ancestry(self.engine, prompt)))
    }

    /// Stores and evicts so many unrelated blocks.
    fn turn_over(&mut self, blocks: u64) {
        let hashes: Vec<u64> = (1000..1000 + blocks).collect();
        self.send([chain(None, &hashes), removed(&hashes)]);
    }

    fn holds(&self, medium: Medium, key: BlockKey) -> bool {
        self.replica
            .held(&publisher(self.engine))
            .contains(&(medium, key))
    }

    fn matched(&self, prompt: &[u64]) -> usize {
        let is_held = |end: &usize| self.holds(Medium::Gpu, key(&prompt[..*end]));
        (1..=prompt.len()).take_while(is_held).count()
    }

    fn has_state_at(&self, prompt: &[u64]) -> bool {
        self.holds(
            Medium::Gpu,
            space(0).marker_key(space(0).scope(), STATES, key(prompt)),
        )
    }

    fn asked(&self) -> Vec<u64> {
        self.replica
            .questions
            .keys()
            .map(|(_, parent)| parent.0)
            .collect()
    }

    fn trust(&self) -> Trust {
        self.cursor().expect("the engine is known").trust
    }

    fn phase(&self) -> Option<LearningPhase> {
        Some(self.replica.learning.get(&publisher(self.engine))?.phase)
    }
}

pub(crate) fn ancestry(engine: u32, prompt: &[u64]) -> Ancestry {
    Ancestry {
        publisher: publisher(engine),
        scope: space(0).scope(),
        keys: (1..=prompt.len()).map(|end| key(&prompt[..end])).collect(),
        hashes: prompt.iter().copied().map(EngineHash).collect(),
    }
}

fn chain(parent: Option<u64>, hashes: &[u64]) -> Change {
    let blocks: Vec<_> = hashes.iter().map(|hash| (*hash, *hash)).collect();
    stored(parent, &blocks)
}

fn copied(medium: Medium, group: u16, hash: u64) -> Change {
    let space = if group == STATES { 3 } else { 0 };
    Change::StoredByHash {
        medium,
        group,
        space,
        hashes: vec![EngineHash(hash)],
    }
}

fn evicted(medium: Medium, group: u16, hash: u64) -> Change {
    Change::Removed {
        medium,
        group,
        hashes: vec![EngineHash(hash)],
    }
}

fn adapter(number: u64) -> KeySpace {
    KeySpace {
        lora: Some(format!("adapter-{number}")),
        ..space(0)
    }
}

#[test]
fn engine_followed_from_its_start_needs_no_learning() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1, 2]), chain(Some(2), &[3]), removed(&[3])]);
    bench.send([chain(Some(2), &[4])]);

    assert!(bench.asked().is_empty());
    assert_eq!((bench.trust(), bench.phase()), (Trust::Exact, None));
}

#[test]
fn ancestry_answer_links_ancestors_and_their_orphans() {
    let mut bench = Bench::warm();
    bench.send([
        chain(Some(2), &[3]),
        chain(Some(3), &[4]),
        chain(Some(2), &[5]),
    ]);
    assert_eq!(bench.asked(), [2]);

    bench.answer(&[1, 2, 9]);
    assert_eq!(bench.matched(&[1, 2, 3, 4]), 4);
    assert_eq!(bench.matched(&[1, 2, 9]), 2);
    assert_eq!(bench.answer(&[1, 2]), []);

    bench.send([chain(Some(2), &[6])]);
    assert!(bench.asked().is_empty());
    assert_eq!(bench.phase(), Some(LearningPhase::Linking));

    bench.turn_over(1);
    bench.turn_over(3);
    assert_eq!(bench.phase(), Some(LearningPhase::Done));
    assert_eq!(bench.trust(), Trust::Partial);
}

#[test]
fn learning_restores_a_missed_block_after_its_duplicate_is_evicted() {
    let mut bench = Bench::warm();
    bench.send([chain(Some(1), &[2, 3])]);
    bench.answer(&[1]);
    bench.turn_over(1);

    bench.send([chain(Some(3), &[4])]);
    bench.answer(&[1, 2, 3]);
    bench.turn_over(2);
    assert_eq!(bench.phase(), Some(LearningPhase::Done));

    bench.send([removed(&[2]), chain(Some(3), &[5])]);
    bench.answer(&[1, 2, 3]);
    assert_eq!(bench.matched(&[1, 2, 3, 5]), 4);
}

#[test]
fn hole_masked_by_a_second_copy_is_filled_again() {
    let mut bench = Bench::warm();
    bench.send([chain(Some(3), &[4])]);
    bench.answer(&[1, 2, 3]);
    bench.turn_over(1);
    bench.turn_over(2);

    bench.send([removed(&[2]), chain(Some(3), &[5]), chain(Some(1), &[2])]);
    bench.answer(&[1, 2, 3]);
    bench.turn_over(2);
    assert_eq!(bench.phase(), Some(LearningPhase::Done));

    bench.send([removed(&[2]), chain(Some(3), &[6])]);
    bench.answer(&[1, 2, 3]);
    assert_eq!(bench.matched(&[1, 2, 3, 6]), 4);
}

#[test]
fn ingestors_joining_at_different_sequences_keep_trust_partial() {
    let mut bench = Bench::warm();
    bench.lose_message();
    assert_eq!(bench.trust(), Trust::Partial);
}

#[test]
fn ancestry_answer_is_ignored_once_its_orphan_may_be_evicted() {
    let endings: [fn(&mut Bench); 3] = [
        |bench| bench.send([removed(&[3])]),
        |bench| {
            bench.send([Change::Cleared {
                medium: Some(Medium::Gpu),
            }])
        },
        |bench| drop(bench.lose_message()),
    ];

    for end in endings {
        let mut bench = Bench::warm();
        bench.send([chain(Some(2), &[3])]);

        end(&mut bench);
        assert_eq!(bench.answer(&[1, 2]), []);
    }
}

#[test]
fn ancestry_answer_that_contradicts_an_event_is_ignored() {
    let mut bench = Bench::warm();
    bench.send([stored(None, &[(1, 77)]), chain(Some(2), &[3])]);
    assert_eq!(bench.answer(&[1, 2]), []);
}

fn tails() -> KeySpace {
    KeySpace {
        block_size: 4,
        ..space(0)
    }
}

#[test]
fn partial_block_with_an_unknown_parent_starts_no_learning() {
    let mut bench = Bench::cold();
    bench.send_in(vec![tails()], vec![chain(Some(6), &[7])]);
    bench.send([chain(None, &[1, 2])]);
    bench.send_in(vec![tails()], vec![chain(Some(8), &[9])]);
    assert_eq!(bench.phase(), None);
}

#[test]
fn partial_block_before_any_full_block_neither_prevents_linking_nor_ends_learning() {
    let mut bench = Bench::warm();
    bench.send_in(vec![tails()], vec![chain(Some(8), &[9])]);
    let scope = tails().scope();
    bench.apply(&Command::Answer(Ancestry {
        scope,
        ..ancestry(0, &[7, 1, 8])
    }));

    bench.send([chain(Some(1), &[2]), removed(&[9])]);
    bench.answer(&[1]);
    assert_eq!((bench.matched(&[1, 2]), bench.state.stats().blocks), (2, 2));
    assert_eq!(bench.phase(), Some(LearningPhase::Linking));
}

#[test]
fn sweep_spares_prefix_in_use_until_its_ancestry_arrives() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1, 2])]);
    bench.lose_message();
    bench.send([chain(Some(1), &[3])]);
    bench.turn_over(10);
    assert_eq!((bench.matched(&[1, 3]), bench.trust()), (2, Trust::Suspect));

    bench.answer(&[1]);
    assert_eq!((bench.matched(&[1, 2]), bench.trust()), (1, Trust::Partial));
}

#[test]
fn block_confirmed_by_key_leaves_no_stale_entry_after_eviction() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1, 5, 6]), chain(None, &[1])]);
    bench.lose_message();
    bench.send([chain(Some(1), &[2])]);
    bench.apply(&Command::Answer(Ancestry {
        hashes: Vec::new(),
        ..ancestry(0, &[1])
    }));

    bench.send([removed(&[2, 1])]);
    bench.turn_over(1);
    assert_eq!((bench.matched(&[1]), bench.trust()), (0, Trust::Partial));
}

#[test]
fn sweep_drops_stale_blocks_keeps_used_ones_and_raises_trust() {
    for (has_hashes, evictions) in [(true, 2), (false, 4)] {
        let mut bench = Bench::cold();
        bench.send([chain(None, &[1, 2, 3, 4]), chain(None, &[1])]);
        let gap = bench.lose_message();
        assert_eq!(bench.apply(&gap), []);

        bench.send([chain(Some(2), &[5])]);
        let mut answer = ancestry(0, &[1, 2]);
        answer.hashes.retain(|_| has_hashes);
        bench.apply(&Command::Answer(answer));

        bench.turn_over(evictions / 2);
        assert_eq!(bench.phase(), Some(LearningPhase::Checking { percent: 50 }));
        assert_eq!(bench.trust(), Trust::Suspect);

        bench.turn_over(evictions / 2);
        assert_eq!(bench.trust(), Trust::Partial);
        assert_eq!(bench.matched(&[1, 2, 3, 4]), 2);
        assert_eq!(bench.matched(&[1, 2, 5]), 3);

        // The removal of the second copy of block 1 was in the lost message.
        bench.send([removed(&[5, 2, 1])]);
        assert_eq!(bench.state.stats().blocks, 0);
    }
}

#[test]
fn gap_during_a_revalidation_needs_another_revalidation() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1])]);
    bench.lose_message();
    bench.send([chain(None, &[2])]);
    bench.lose_message();

    bench.turn_over(1);
    assert_eq!((bench.matched(&[1]), bench.trust()), (0, Trust::Suspect));
    bench.turn_over(1);
    assert_eq!((bench.matched(&[2]), bench.trust()), (0, Trust::Partial));
}

#[test]
fn stale_block_stored_again_has_one_copy() {
    for parent in [None, Some(1)] {
        let mut bench = Bench::warm();
        bench.send([chain(parent, &[2]), chain(parent, &[3])]);
        bench.lose_message();
        bench.send([chain(parent, &[2]), removed(&[2])]);
        bench.turn_over(2);

        let stats = bench.state.stats();
        assert_eq!((stats.blocks, stats.parked), (0, 0));
    }
}

#[test]
fn sweep_drops_an_orphan_from_before_a_gap_even_once_its_parent_is_found() {
    let mut bench = Bench::warm();
    bench.send([chain(Some(1), &[2])]);
    bench.lose_message();
    bench.send([chain(Some(1), &[3])]);
    bench.answer(&[1]);
    bench.turn_over(1);

    assert_eq!((bench.matched(&[1, 2]), bench.matched(&[1, 3])), (1, 2));
}

#[test]
fn learning_restores_an_ancestor_whenever_an_unknown_duplicate_is_evicted() {
    let mut bench = Bench::warm();
    bench.send([chain(Some(2), &[3])]);
    bench.answer(&[1, 2]);
    bench.send([removed(&[1]), chain(Some(2), &[4])]);
    bench.answer(&[1, 2]);
    assert_eq!(bench.matched(&[1, 2, 4]), 3);

    // Prompts now branch only below a block that was stored in the revalidation.
    bench.send([removed(&[1])]);
    bench.turn_over(1);
    bench.send([chain(Some(3), &[5])]);
    bench.answer(&[1, 2, 3]);
    assert_eq!(bench.matched(&[1, 2, 3, 5]), 4);
}

#[test]
fn learning_progress_ignores_a_block_removed_and_stored_in_one_message() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1])]);
    bench.lose_message();
    for _ in 0..3 {
        bench.send([removed(&[2]), chain(Some(1), &[2])]);
    }
    assert_eq!(bench.phase(), Some(LearningPhase::Checking { percent: 0 }));
}

#[test]
fn ancestry_answer_adds_mamba_state_of_a_hit_unless_evicted() {
    for is_evicted in [false, true] {
        let mut bench = Bench::warm();
        bench.send([chain(Some(2), &[3]), copied(Medium::Gpu, STATES, 3)]);
        bench.answer(&[1, 2]);
        assert!(
            !bench.has_state_at(&[1, 2]),
            "one store may continue a request"
        );

        bench.send([chain(Some(2), &[4])]);
        if is_evicted {
            bench.send([evicted(Medium::Gpu, STATES, 2)]);
        }
        bench.answer(&[1, 2]);

        assert!(!bench.has_state_at(&[1]));
        assert_eq!(bench.has_state_at(&[1, 2]), !is_evicted);
        assert!(bench.has_state_at(&[1, 2, 3]));

        bench.send([removed(&[4, 3, 2])]);
        assert!(!bench.has_state_at(&[1, 2]));
    }
}

#[test]
fn learning_finishes_only_when_every_medium_is_checked() {
    let mut bench = Bench::cold();
    bench.send([chain(None, &[1]), copied(Medium::Cpu, 0, 1)]);
    bench.lose_message();
    bench.send([Change::Cleared {
        medium: Some(Medium::Gpu),
    }]);
    assert_eq!(bench.trust(), Trust::Suspect);

    bench.send([
        chain(None, &[2]),
        copied(Medium::Cpu, 0, 2),
        evicted(Medium::Cpu, 0, 2),
    ]);
    assert!(!bench.holds(Medium::Cpu, key(&[1])));
    assert_eq!(bench.phase(), Some(LearningPhase::Done));
}

#[test]
fn state_full_of_stale_blocks_recovers() {
    let mut bench = Bench::with(StateLimits {
        blocks: 3,
        ..learning_limits()
    });
    bench.send([chain(None, &[7, 8, 9])]);
    bench.lose_message();
    bench.send([chain(None, &[1, 2])]);
    bench.turn_over(3);

    bench.send([chain(Some(2), &[3])]);
    bench.answer(&[1, 2]);
    assert_eq!(
        (bench.matched(&[1, 2, 3]), bench.trust()),
        (3, Trust::Partial)
    );
}

#[test]
fn learning_indexes_a_whole_chain_longer_than_the_orphan_limit() {
    let mut bench = Bench::with(StateLimits {
        parked_per_publisher: 4,
        ..learning_limits()
    });
    let prompt: Vec<u64> = (1..=12).collect();
    bench.lose_message();
    bench.send([chain(Some(1), &prompt[1..])]);
    assert!(bench.state.stats().parked <= 4);

    bench.answer(&prompt);
    assert_eq!(bench.matched(&prompt), 12);
}

#[test]
fn orphan_block_limit_is_shared_fairly_among_publishers() {
    let mut bench = Bench::with(StateLimits {
        parked: 4,
        ..learning_limits()
    });
    bench.send([2, 3, 4, 5].map(|hash| chain(Some(1), &[hash])));
    bench.engine = 1;
    bench.send([chain(Some(1), &[2, 3])]);
    bench.engine = 0;
    bench.send([chain(Some(1), &[6])]);

    let parked = [0, 1].map(|engine| bench.replica.status[&publisher(engine)].parked);
    assert_eq!(parked, [2, 2]);
}

#[test]
fn ancestry_query_limit_evicts_the_query_with_the_oldest_orphan() {
    let limit = Question::PER_PUBLISHER_MAX as u64;
    let orphans = (1..=limit).map(|parent| chain(Some(parent), &[parent + 1000]));
    let mut bench = Bench::warm();
    bench.send(orphans.collect::<Vec<_>>());
    bench.send([chain(Some(1), &[5000]), chain(Some(999), &[5001])]);

    assert_eq!(bench.asked().len(), Question::PER_PUBLISHER_MAX);
    assert_eq!(bench.asked()[..2], [1, 3]);

    bench.send([chain(Some(1002), &[5002])]);
    bench.answer(&[2, 1002]);
    assert_eq!(bench.matched(&[2, 1002, 5002]), 3);
}

#[test]
fn learning_begins_after_upgrade_to_a_store_format_that_supports_it() {
    let mut bench = Bench::with(StateLimits {
        rules: Rules::THIRD,
        ..learning_limits()
    });
    bench.lose_message();
    bench.send([chain(Some(1), &[2])]);
    assert!(bench.asked().is_empty());
    assert_eq!(bench.phase(), None);

    let configuration = Configuration {
        history: HistoryId(1),
        rules: Rules::FOURTH,
        blocks: 100,
    };
    bench.apply(&Command::Configure {
        configuration,
        is_restored: false,
    });
    bench.send([chain(Some(2), &[3])]);
    bench.answer(&[1, 2]);
    assert_eq!(bench.matched(&[1, 2, 3]), 3);
}

/// An engine with a tier that was joined late under the third rules, and the switch to the fifth.
fn tiered_engine_before_upgrade() -> (Bench, Command) {
    let mut bench = Bench::with(StateLimits {
        rules: Rules::THIRD,
        ..learning_limits()
    });
    bench.lose_message();
    bench.send([chain(None, &[1]), copied(Medium::Cpu, 0, 1)]);

    let upgrade = Command::Configure {
        configuration: Configuration {
            history: HistoryId(1),
            rules: Rules::FIFTH,
            blocks: 100,
        },
        is_restored: false,
    };
    (bench, upgrade)
}

#[test]
fn upgrade_to_learning_tells_readers_the_phase_of_an_engine_with_a_tier() {
    let (mut bench, upgrade) = tiered_engine_before_upgrade();

    bench.apply(&upgrade);

    assert_eq!(bench.phase(), Some(LearningPhase::Linking));
}

#[test]
fn upgrade_to_learning_gives_the_released_fingerprint() {
    let (mut bench, upgrade) = tiered_engine_before_upgrade();

    bench.state.apply(&upgrade, &mut Vec::new());

    assert_eq!(
        bench.state.fingerprint().unwrap().hash,
        0xbe2a_7173_6fc2_1e75
    );
}

#[test]
fn empty_key_spaces_are_freed() {
    let mut bench = Bench::with(StateLimits {
        spaces_per_publisher: 4,
        ..learning_limits()
    });
    for number in 10..30 {
        bench.send_in(
            vec![adapter(number)],
            vec![chain(None, &[number]), removed(&[number - 1])],
        );
        bench.send([chain(None, &[1])]);
    }
    bench.send([chain(Some(1), &[2])]);

    assert_eq!((bench.matched(&[1, 2]), bench.trust()), (2, Trust::Exact));
    assert!(bench.replica.spaces[&publisher(0)].contains(&adapter(29)));
}

#[test]
fn adapter_beyond_key_space_limit_loses_only_its_own_blocks() {
    let mut bench = Bench::with(StateLimits {
        spaces_per_publisher: 64,
        ..learning_limits()
    });
    for number in 100..165 {
        bench.send_in(vec![adapter(number)], vec![chain(None, &[number])]);
    }
    bench.send([chain(None, &[1])]);

    assert_eq!((bench.matched(&[1]), bench.trust()), (1, Trust::Partial));
    assert_eq!(bench.state.counters().blocks_refused, 2);
}
