//! The store with a scorer that reads each command at once, and what can happen to the two.

use std::sync::Arc;

use indexer_state::{State, StateLimits};
use indexer_store::StateSettings;
use proto_model::{Command, Configuration, Delta, Outcome, Question, Rules};

use super::scenario::Scenario;
use super::sweeper::Sweeper;
use crate::simulation::replica::Replica;
use crate::simulation::scorer::Scorer;
use crate::simulation::store::{Store, first_configuration};

pub(super) struct Index {
    configuration: Configuration,
    store: Store,
    /// A copy that was never read from an image. It must give the same deltas (I13).
    twin: State,
    pub(super) scorer: Scorer,
    pub(super) sweeper: Sweeper,
    /// Those of the latest command.
    pub(super) deltas: Arc<[Delta]>,
    /// The questions that the linker has yet to see.
    pub(super) new_questions: Vec<Question>,
}

impl Index {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut limits = StateLimits::default();
        if let Some(parked) = scenario.parked_max {
            limits.parked = parked;
            limits.parked_per_publisher = parked;
        }

        let store = Store::new(StateSettings {
            limits: limits.clone(),
            ..StateSettings::default()
        });
        let mut index = Self {
            configuration: first_configuration(scenario.rules),
            twin: State::new(limits),
            scorer: Scorer::caught_up(&store),
            store,
            sweeper: Sweeper::default(),
            deltas: Arc::default(),
            new_questions: Vec::new(),
        };
        index.configure(false);
        index
    }

    pub(super) fn append(&mut self, command: &Command) -> Outcome {
        let outcome = self.store.append(command);
        self.deltas = self.scorer.read_now(&self.store);

        let mut expected = Vec::new();
        assert_eq!(outcome, self.twin.apply(command, &mut expected));
        assert_eq!(*self.deltas, *expected, "an image has changed the state");

        for delta in self.deltas.iter() {
            if let Delta::QuestionAsked(question) = delta {
                self.new_questions.push(Question::clone(question));
            }
        }
        self.sweeper.follow(&self.deltas, &self.scorer.replica);
        outcome
    }

    /// Comes back from its image. A new reader must know what the old one does (I3).
    pub(super) fn restart(&mut self) {
        self.store.restart();
        assert_eq!(
            Replica::from_snapshot(&self.store.state()),
            self.scorer.replica,
            "a snapshot differs from the deltas"
        );
    }

    pub(super) fn backup(&self) -> State {
        self.store.backup()
    }

    pub(super) fn go_back_to(&mut self, state: State) {
        self.sweeper = Sweeper::default();
        self.twin = state.clone();
        self.store.restart_with(state);
        self.scorer = Scorer::caught_up(&self.store);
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
