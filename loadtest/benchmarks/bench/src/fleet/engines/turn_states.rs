//! Finds the states of a hybrid model that later turns have superseded. vLLM 0.36 evicts these first, so a
//! conversation holds only the states of its last two turns.

use std::collections::HashMap;

/// The states at the ends of prompts, each by the block that it follows. A state that several prompts
/// continue is not listed, and so is never superseded.
#[derive(Default)]
pub(super) struct TurnStates(HashMap<u32, Turn>);

enum Turn {
    Last { previous: Option<u32> },
    Continued,
}

impl TurnStates {
    /// Takes the states of a computed prompt, and returns the state that it supersedes.
    pub(super) fn add(&mut self, hit: Option<u32>, branch: Option<u32>, end: u32) -> Option<u32> {
        if let Some(branch) = branch {
            self.0.remove(&branch);
        }
        if [hit, branch].contains(&Some(end)) {
            return None;
        }

        let continued = hit.and_then(|hit| self.0.remove_entry(&hit));
        let Some((hit, Turn::Last { previous })) = continued else {
            self.0.insert(end, Turn::Last { previous: None });
            return None;
        };

        let last = Turn::Last {
            previous: Some(hit),
        };
        self.0.extend([(hit, Turn::Continued), (end, last)]);
        previous.filter(|previous| self.0.remove(previous).is_some())
    }
}
