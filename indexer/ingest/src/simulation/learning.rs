//! An index that joins running engines, misses events, and learns their caches. One seed gives one
//! run.
//!
//! ```text
//!  Workload ──▶ Engine ──MessagePack──▶ Ingestor ──▶ Store: State ──▶ Scorer
//!     │                                                ▲                 │
//!     └──────────────── prompts ──▶ Linker ── answers ─┘                 │
//!                                     ▲───────────── questions ──────────┘
//! ```
//!
//! These parts are the product's: the decoder, the translator, the sequencer, the state with its
//! images, the search for a question's parent in a prompt, and the rule for sweeps. `scenario`
//! lists what goes wrong, and `checks` what must hold.

mod checks;
mod index;
mod ingestor;
mod linker;
mod scenario;
mod sweeper;
mod tests;
mod workload;

use std::rc::Rc;

use proto_model::{Command, Publisher};

use self::checks::Checks;
use self::index::Index;
use self::ingestor::Ingestor;
use self::linker::Linker;
use self::scenario::{EngineSetup, Incident, Scenario};
use self::workload::Workload;
use super::design::EngineDesign;
use super::engine::Engine;
use super::request::Request;
use super::store::AMPLE_BLOCKS;
use super::{Random, publisher};

/// The limit of a full store, which is less than any engine's cache.
const FEW_BLOCKS: u64 = 50;

struct Fleet<'a> {
    scenario: &'a Scenario,
    random: Random,
    members: Vec<EngineUnderTest>,
    index: Index,
    linker: Linker,
}

/// An engine, and everything that exists once for each.
struct EngineUnderTest {
    publisher: Publisher,
    setup: EngineSetup,
    workload: Workload,
    engine: Engine,
    ingestor: Ingestor,
    checks: Checks,
    /// The latest message that no replay may return.
    lost: Option<usize>,
    /// What becomes of its next message, unless it is lost by chance.
    next_message: MessageDelivery,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum MessageDelivery {
    #[default]
    Delivered,
    Lost,
    LostWithoutGap,
}

/// Returns what the checks have found for each engine.
fn run(scenario: &Scenario) -> Vec<Checks> {
    let mut fleet = Fleet::new(scenario);
    for incident in &scenario.incidents {
        fleet.suffer(*incident);
    }

    let has_seen_enough = |member: &EngineUnderTest| member.checks.has_seen_enough(&member.engine);
    while !fleet.members.iter().all(has_seen_enough) {
        fleet.step(0);
    }

    for member in &mut fleet.members {
        member.checks.finish(&member.engine);
    }
    fleet
        .members
        .into_iter()
        .map(|member| member.checks)
        .collect()
}

impl<'a> Fleet<'a> {
    fn new(scenario: &'a Scenario) -> Self {
        let mut random = Random(scenario.seed);
        let setups = scenario.engines.iter().enumerate();
        Self {
            scenario,
            members: setups
                .map(|(number, setup)| EngineUnderTest::new(number, *setup, &mut random))
                .collect(),
            index: Index::new(scenario),
            linker: Linker::new(scenario.has_unreliable_answers, random.fork()),
            random,
        }
    }

    fn suffer(&mut self, incident: Incident) {
        match incident {
            Incident::Calm { steps } => return self.run_for(steps, 0),
            Incident::MessagesLost { percent, steps } => return self.run_for(steps, percent),
            Incident::SomeLost {
                every,
                steps,
                is_hidden,
            } => {
                let fate = if is_hidden {
                    MessageDelivery::LostWithoutGap
                } else {
                    MessageDelivery::Lost
                };
                return self.lose_regularly(fate, every, steps);
            }
            Incident::Outage { steps } => {
                for member in &mut self.members {
                    member.ingestor.feed.disconnect();
                }
                self.run_for(steps, 0);
                for member in &mut self.members {
                    member.ingestor.feed.connect();
                }
            }
            Incident::IngestorRestarts => {
                for member in &mut self.members {
                    member.ingestor = Ingestor::connected(&member.publisher, member.setup);
                }
            }
            Incident::StoreFull { steps } => {
                self.index.limit_blocks(FEW_BLOCKS);
                for _ in 0..steps {
                    self.note_loss();
                    self.step(0);
                }
                self.index.limit_blocks(AMPLE_BLOCKS);
            }
            Incident::StoreLost => {
                self.index = Index::new(self.scenario);
                self.verify_store();
            }
            Incident::StoreRestored { steps } => {
                let backup = self.index.backup();
                self.run_for(steps, 0);
                self.index.restore(backup);
                self.verify_store();
            }
            Incident::Failover { steps } => {
                let standby = self.index.backup();
                self.run_for(steps, 0);
                self.index.go_back_to(standby);
                self.verify_store();
            }
            Incident::FormatSwitches => {
                self.index.switch_format();
                for member in &mut self.members {
                    member.checks = Checks::default();
                }
            }
        }
        self.note_loss();
    }

    /// The tally of all predictions begins anew.
    fn lose_regularly(&mut self, fate: MessageDelivery, every: usize, steps: usize) {
        for member in &mut self.members {
            member.checks = Checks::default();
        }

        for step in 0..steps {
            for member in self
                .members
                .iter_mut()
                .filter(|_| step.is_multiple_of(every))
            {
                member.next_message = fate;
            }
            self.step(0);
        }
    }

    fn note_loss(&mut self) {
        for member in &mut self.members {
            member.checks.note_loss(&member.engine);
        }
    }

    fn verify_store(&mut self) {
        for member in &mut self.members {
            member.ingestor.feed.verify_store();
        }
    }

    fn run_for(&mut self, steps: usize, lost_percent: usize) {
        for _ in 0..steps {
            self.step(lost_percent);
        }
    }

    fn step(&mut self, lost_percent: usize) {
        for at in 0..self.members.len() {
            let request = self.members[at].next_request(&mut self.random);
            if let Some(request) = &request {
                self.score(at, request);
            }

            // Some requests are scored, and then go to an engine outside the simulation.
            let request = request.filter(|_| self.random.chance(90));
            let member = &mut self.members[at];
            member.serve(request, self.random.chance(lost_percent));

            // Otherwise the ingestor lags, and answers overtake its messages.
            if member.ingestor.feed.is_connected() && self.random.chance(85) {
                member.ingestor.catch_up(&member.engine, &mut self.index);
            }
        }

        self.exchange_answers();
        self.begin_sweeps();
        if self.random.chance(3) {
            self.index.restart();
        }
    }

    fn score(&mut self, at: usize, request: &Rc<Request>) {
        let member = &mut self.members[at];
        if let Some(known) = self.index.scorer.replica.publishers.get(&member.publisher) {
            member.checks.check_index(&member.engine, known, request);
        }
        if !self.random.chance(self.scenario.unseen_percent) {
            self.linker.see_prompt(request, &self.index.scorer.replica);
        }
    }

    fn begin_sweeps(&mut self) {
        for member in &self.members {
            let EngineUnderTest {
                publisher,
                engine,
                setup,
                ..
            } = member;
            for sweep in self
                .index
                .sweeper
                .due(publisher, engine, setup.reports_size)
            {
                self.index.append(&Command::Sweep(sweep));
            }
        }
    }

    fn exchange_answers(&mut self) {
        for question in std::mem::take(&mut self.index.new_questions) {
            let member = member_of(&mut self.members, &question.publisher);
            member.checks.note_question(&member.engine);
            self.linker.see_question(&question);
        }

        for answer in self.linker.arriving_answers() {
            let member = member_of(&mut self.members, &answer.publisher);
            self.index.append(&Command::Answer(answer));
            if let Some(known) = self.index.scorer.replica.publishers.get(&member.publisher) {
                member
                    .checks
                    .check_links(&member.engine, known, &self.index.deltas);
            }
        }
    }
}

impl EngineUnderTest {
    fn new(number: usize, setup: EngineSetup, random: &mut Random) -> Self {
        let publisher = publisher(number);
        let has_adapter = setup.design != EngineDesign::Sglang;
        let mut member = Self {
            workload: Workload::new(setup.traffic, has_adapter, random.fork()),
            engine: Engine::new(setup.design, setup.kept),
            setup,
            ingestor: Ingestor::connected(&publisher, setup),
            checks: Checks::default(),
            lost: None,
            next_message: MessageDelivery::Delivered,
            publisher,
        };

        while setup.is_warm && member.engine.turnovers() < 1.0 {
            let request = member.next_request(random);
            member.engine.step(request);
        }
        member.checks.note_loss(&member.engine);
        member
    }

    fn next_request(&mut self, random: &mut Random) -> Option<Rc<Request>> {
        let arrives = self.engine.has_room() && random.chance(85);
        arrives.then(|| Rc::new(self.workload.next_request()))
    }

    fn serve(&mut self, request: Option<Rc<Request>>, is_message_lost: bool) {
        let Some(sequence) = self.engine.step(request) else {
            return;
        };

        // A replay's buffer always has the newest message, so a lost one leaves it with the next.
        if let Some(lost) = self.lost.take() {
            self.engine.wrap_replay(lost + 1);
        }

        let fate = std::mem::take(&mut self.next_message);
        if is_message_lost || fate != MessageDelivery::Delivered {
            self.checks.note_loss(&self.engine);
        }
        if fate == MessageDelivery::LostWithoutGap {
            self.engine.drop_events(sequence);
        }

        if is_message_lost || fate == MessageDelivery::Lost {
            self.lost = Some(sequence);
        } else if self.ingestor.feed.is_connected() {
            self.ingestor.receive(&self.engine, sequence);
        }
    }
}

fn member_of<'a>(
    members: &'a mut [EngineUnderTest],
    publisher: &Publisher,
) -> &'a mut EngineUnderTest {
    let member = members
        .iter_mut()
        .find(|member| member.publisher == *publisher);
    member.expect("every publisher is a member")
}
