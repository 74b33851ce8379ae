//! Simulates how a scorer answers learning questions: it finds a block's ancestors in its last few
//! prompts, or in later ones.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::rc::Rc;

use proto_model::linking::{HashScheme, PromptKeysAndHashes};
use proto_model::{Ancestry, Question};

use crate::simulation::Random;
use crate::simulation::replica::Replica;
use crate::simulation::request::Request;

const RECENT_PROMPTS: usize = 8;

pub(super) struct Linker {
    is_unreliable: bool,
    random: Random,
    /// Newest first.
    recent: VecDeque<SeenPrompt>,
    step: usize,
    /// Each with the step in which it arrives.
    on_the_way: Vec<(usize, Ancestry)>,
}

struct SeenPrompt {
    request: Rc<Request>,
    /// One for each way to hash the prompt. The last one has only keys.
    chains: OnceCell<Vec<PromptKeysAndHashes>>,
}

impl Linker {
    pub(super) fn new(is_unreliable: bool, random: Random) -> Self {
        Self {
            is_unreliable,
            random,
            recent: VecDeque::new(),
            step: 0,
            on_the_way: Vec::new(),
        }
    }

    pub(super) fn see_prompt(&mut self, request: &Rc<Request>, replica: &Replica) {
        let prompt = SeenPrompt {
            request: Rc::clone(request),
            chains: OnceCell::new(),
        };
        for known in replica.publishers.values() {
            let answers = known
                .questions
                .values()
                .filter_map(|question| prompt.answer(question));
            if let Some(deepest) = answers.max_by_key(|answer| answer.keys.len()) {
                self.send(deepest);
            }
        }

        self.recent.push_front(prompt);
        self.recent.truncate(RECENT_PROMPTS);
    }

    pub(super) fn see_question(&mut self, question: &Question) {
        if let Some(answer) = self
            .recent
            .iter()
            .find_map(|prompt| prompt.answer(question))
        {
            self.send(answer);
        }
    }

    /// Ends a step.
    pub(super) fn arriving_answers(&mut self) -> Vec<Ancestry> {
        self.step += 1;
        let arriving = self
            .on_the_way
            .extract_if(.., |(step, _)| *step < self.step);
        arriving.map(|(_, answer)| answer).collect()
    }

    fn send(&mut self, answer: Ancestry) {
        if !self.is_unreliable {
            return self.on_the_way.push((self.step, answer));
        }

        // A repeated answer may come after a gap, in another revalidation, or to another store.
        if self.random.chance(20) {
            let delay = self.random.below(80);
            self.on_the_way.push((self.step + delay, answer.clone()));
        }
        if self.random.chance(90) {
            let delay = self.random.below(4);
            self.on_the_way.push((self.step + delay, answer));
        }
    }
}

impl SeenPrompt {
    fn answer(&self, question: &Question) -> Option<Ancestry> {
        if question.space != self.request.space {
            return None;
        }

        let chains = self.chains.get_or_init(|| {
            let prompt = self.request.link_prompt(self.request.prompt_tokens);
            let schemes = HashScheme::likely(None);
            let with_hashes = schemes.iter().flat_map(|scheme| prompt.chains(scheme));
            with_hashes.chain([prompt.keys_only()]).collect()
        });
        chains.iter().find_map(|chain| {
            let depth = chain.depth_of(question.parent, question.key)?;
            Some(chain.ancestry(question.publisher.clone(), question.space.scope(), depth))
        })
    }
}
