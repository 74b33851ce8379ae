//! Applies `Configure`, which gives all replicas the same rules and block limit through the log.
//! Also keeps the *fingerprint*, a running hash by which replicas notice that they have diverged.
//!
//! Each `Configure` adds every publisher's position and counts to the fingerprint, which reveals
//! copies that differed before. Otherwise the hash covers deltas and not tables, so a damaged table
//! shows only when it gives another delta.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto_model::{Configuration, Delta, Fingerprint, Medium, Outcome, Publisher};

use crate::limits::StateLimits;
use crate::publisher::PublisherState;
use crate::state::State;

impl State {
    /// `None` until the first `Configure`. Until then the limits are those of this process.
    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        Some(Configuration {
            history: self.fingerprint?.history,
            rules: self.limits.rules,
            blocks: self.limits.blocks as u64,
        })
    }

    /// `None` until the first `Configure`.
    #[must_use]
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        self.fingerprint
    }

    /// A lower limit drops nothing that is held. The rules never go back.
    pub(crate) fn configure(&mut self, new: Configuration, deltas: &mut Vec<Delta>) {
        let rules = new.rules.max(self.limits.rules);
        let new = Configuration { rules, ..new };
        if self.configuration() == Some(new) {
            return;
        }

        let mut fingerprint = Fingerprint {
            history: new.history,
            hash: self.fingerprint.map_or(0, |before| before.hash),
        };
        let next_holder = self.holders.next.into();
        fingerprint.add_words([new.history.0, rules.0.into(), new.blocks, next_holder]);

        // Copies may have diverged before there was a hash.
        for (publisher, state) in &self.publishers {
            fingerprint.add(&Delta::Status(state.status(publisher)));
            let members = Medium::ALL.map(|medium| state.table.members(medium));
            fingerprint.add_words(members.into_iter().chain([state.holder.0.into()]));
        }

        let before = self.limits.clone();
        self.adopt(new, fingerprint.hash);
        if before.supports_learning() {
            self.announce_other_phases(&before, deltas);
        } else if self.limits.supports_learning() {
            self.change_all(deltas, |state| state.learning.note_loss(state.trust));
        }
    }

    /// Newer rules may give the same state another phase.
    fn announce_other_phases(&self, before: &StateLimits, deltas: &mut Vec<Delta>) {
        for (publisher, state) in &self.publishers {
            let learning = state.learning_progress(&self.limits);
            if learning != state.learning_progress(before) {
                let publisher = Publisher::clone(publisher);
                deltas.push(Delta::Learning {
                    publisher,
                    learning,
                });
            }
        }
    }

    /// `Learning` deltas for the publishers that have a phase, and no such delta in `deltas`.
    ///
    /// The switch to learning announces the phases that its first revalidations change. But a
    /// `partial` engine with a tier or a hybrid model is `linking` with or without a revalidation.
    pub(crate) fn phases_missing_from(&self, deltas: &[Delta]) -> Vec<Delta> {
        let announced: BTreeSet<&Publisher> = deltas
            .iter()
            .filter_map(|delta| match delta {
                Delta::Learning { publisher, .. } => Some(publisher),
                _ => None,
            })
            .collect();

        let mut missing = Vec::new();
        for (publisher, state) in &self.publishers {
            let learning = state.learning_progress(&self.limits);
            if learning.is_some() && !announced.contains(publisher.as_ref()) {
                missing.push(Delta::Learning {
                    publisher: Publisher::clone(publisher),
                    learning,
                });
            }
        }
        missing
    }

    pub(crate) fn adopt(&mut self, configuration: Configuration, hash: u64) {
        self.limits.rules = configuration.rules;
        self.limits.blocks = usize::try_from(configuration.blocks).unwrap_or(usize::MAX);
        let history = configuration.history;
        self.fingerprint = Some(Fingerprint { history, hash });
    }

    /// Makes every publisher `suspect` until its engine confirms its position.
    pub(crate) fn mark_all_suspect(&mut self, deltas: &mut Vec<Delta>) {
        self.change_all(deltas, |state| state.is_unconfirmed = true);
    }

    fn change_all(&mut self, deltas: &mut Vec<Delta>, change: fn(&mut PublisherState)) {
        let publishers: Vec<Arc<Publisher>> = self.publishers.keys().cloned().collect();
        for publisher in publishers {
            self.change(&publisher, deltas, |state, _| {
                change(state);
                Outcome::default()
            });
        }
    }
}
