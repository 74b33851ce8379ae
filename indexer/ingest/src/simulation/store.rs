//! A store that can be restarted.

use indexer_state::{Restorer, State, StateLimits};
use indexer_store::{StateSettings, WatchedState};
use proto_model::{Batch, Command, Outcome, Revision, Rules};

pub(super) struct Store {
    pub(super) history: WatchedState,
    limits: StateLimits,
}

fn settings() -> StateSettings {
    StateSettings {
        // Readers that sleep fall behind.
        ring_bytes: 4 << 10,
        ..StateSettings::default()
    }
}

impl Store {
    pub(super) fn new(rules: Rules) -> Self {
        let limits = StateLimits {
            rules,
            ..StateLimits::default()
        };
        let state = State::new(limits.clone());
        Self {
            history: WatchedState::new(state, Revision(1), settings()),
            limits,
        }
    }

    pub(super) fn append(&self, command: &Command) -> Outcome {
        let commands = vec![command.clone()];
        let appended = self.history.apply(&Batch { commands });
        appended.expect("it is open").outcomes.remove(0)
    }

    /// Comes back with everything, read from its image, and without its readers.
    pub(super) fn restart(&mut self) {
        let (revision, state) = self.history.state();
        let state = from_image(&state, self.limits.clone());
        self.history.close("restarted");
        self.history = WatchedState::new(state, revision, settings());
    }
}

/// A copy of the state, read from its image.
pub(super) fn from_image(state: &State, limits: StateLimits) -> State {
    let mut restorer = Restorer::new(limits);
    for piece in state.image() {
        restorer.push(piece).expect("a whole image");
    }
    restorer.finish().expect("a whole image")
}
