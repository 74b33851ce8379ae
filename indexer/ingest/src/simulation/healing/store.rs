//! The real state with one reader, and what can happen to a store.

use indexer_state::{State, StateLimits};
use proto_model::{Command, Configuration, Delta, HistoryId, Outcome, Question, Rules};

use super::replica::Replica;
use super::scenario::Scenario;
use super::sweeper::Sweeper;
use crate::simulation::store::from_image;

/// A limit on blocks that no run reaches.
pub(super) const AMPLE_BLOCKS: u64 = 1 << 20;

pub(super) struct Store {
    limits: StateLimits,
    configuration: Configuration,
    state: State,
    /// A copy that was never read from an image. It must give the same deltas (I13).
    twin: State,
    pub(super) replica: Replica,
    pub(super) sweeper: Sweeper,
    /// Those of the latest command.
    pub(super) deltas: Vec<Delta>,
    /// The questions that the scorer has yet to see.
    pub(super) new_questions: Vec<Question>,
}

impl Store {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut limits = StateLimits::default();
        if let Some(parked) = scenario.parked_max {
            limits.parked = parked;
            limits.parked_per_publisher = parked;
        }

        let mut store = Self {
            configuration: Configuration {
                history: HistoryId(1),
                rules: scenario.rules,
                blocks: AMPLE_BLOCKS,
            },
            state: State::new(limits.clone()),
            twin: State::new(limits.clone()),
            limits,
            replica: Replica::default(),
            sweeper: Sweeper::default(),
            deltas: Vec::new(),
            new_questions: Vec::new(),
        };
        store.configure(false);
        store
    }

    pub(super) fn append(&mut self, command: &Command) -> Outcome {
        self.deltas.clear();
        let outcome = self.state.apply(command, &mut self.deltas);

        let mut expected = Vec::new();
        assert_eq!(outcome, self.twin.apply(command, &mut expected));
        assert_eq!(self.deltas, expected, "an image has changed the state");

        for delta in &self.deltas {
            self.replica.apply(delta);
            if let Delta::QuestionAsked(question) = delta {
                self.new_questions.push(Question::clone(question));
            }
        }
        self.sweeper.follow(&self.deltas, &self.replica);
        outcome
    }

    /// Comes back from its image. A new reader must know what the old one does (I3).
    pub(super) fn restart(&mut self) {
        self.state = self.backup();
        assert_eq!(
            Replica::from_snapshot(&self.state),
            self.replica,
            "a snapshot differs from the deltas"
        );
    }

    pub(super) fn backup(&self) -> State {
        from_image(&self.state, self.limits.clone())
    }

    pub(super) fn go_back_to(&mut self, state: State) {
        self.replica = Replica::from_snapshot(&state);
        self.sweeper = Sweeper::default();
        self.twin = state.clone();
        self.state = state;
    }

    pub(super) fn restore(&mut self, backup: State) {
        self.go_back_to(backup);
        self.configuration.history.0 += 1;
        self.configure(true);
    }

    pub(super) fn limit_blocks(&mut self, blocks: u64) {
        self.configuration.blocks = blocks;
        self.configure(false);
    }

    pub(super) fn switch_format(&mut self) {
        self.configuration.rules = Rules::NEWEST;
        self.configure(false);
    }

    fn configure(&mut self, is_restored: bool) {
        self.append(&Command::Configure {
            configuration: self.configuration,
            is_restored,
        });
    }
}
