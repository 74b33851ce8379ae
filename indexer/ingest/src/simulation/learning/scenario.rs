//! What a seed draws: the engines, their traffic, and everything that goes wrong.

use proto_model::Rules;

use super::workload::WorkloadKind;
use crate::simulation::Random;
use crate::simulation::design::EngineDesign;

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) rules: Rules,
    pub(super) engines: Vec<EngineSetup>,
    /// One after the other. The index has time to converge after the last one.
    pub(super) incidents: Vec<Incident>,
    /// Prompts that no scorer sees.
    pub(super) unseen_percent: usize,
    /// Whether answers are delayed, lost and repeated.
    pub(super) has_unreliable_answers: bool,
    /// A small limit on the parked copies of all engines.
    pub(super) parked_max: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EngineSetup {
    pub(super) design: EngineDesign,
    pub(super) traffic: WorkloadKind,
    /// Whether the engine has replaced its cache before anybody listens.
    pub(super) is_warm: bool,
    /// Messages kept for replays; 0 without a replay socket.
    pub(super) kept: usize,
    /// Whether scorers know the sizes of its caches.
    pub(super) reports_size: bool,
}

/// Durations are in steps of the engines. A cache is replaced in about 40 steps.
#[derive(Debug, Clone, Copy)]
pub(super) enum Incident {
    Calm {
        steps: usize,
    },
    /// No replay returns these messages.
    MessagesLost {
        percent: usize,
        steps: usize,
    },
    /// Every so many messages one is lost, the first at once. A hidden loss leaves no gap, so the index
    /// does not react.
    SomeLost {
        every: usize,
        steps: usize,
        is_hidden: bool,
    },
    Outage {
        steps: usize,
    },
    IngestorRestarts,
    StoreFull {
        steps: usize,
    },
    StoreLost,
    /// From a backup of this age.
    StoreRestored {
        steps: usize,
    },
    /// The store loses its last batches without knowing it, as Redis may.
    Failover {
        steps: usize,
    },
    FormatSwitches,
}

impl Scenario {
    /// One engine, and nothing goes wrong.
    pub(super) fn calm(rules: Rules, engine: EngineSetup) -> Self {
        Self {
            seed: 0,
            rules,
            engines: vec![engine],
            incidents: Vec::new(),
            unseen_percent: 0,
            has_unreliable_answers: false,
            parked_max: None,
        }
    }

    pub(super) fn draw(seed: u64) -> Self {
        let random = &mut Random(!seed);

        // Consecutive seeds cover all designs.
        let design = EngineDesign::ALL[seed as usize % EngineDesign::ALL.len()];
        let mut engines = vec![EngineSetup::draw(design, random)];
        if random.chance(15) {
            engines.push(EngineSetup::draw(random.pick(&EngineDesign::ALL), random));
        }

        let mut incidents = Vec::new();
        for _ in 0..random.below(4) {
            let steps = 2 + random.below(30);
            incidents.extend([Incident::Calm { steps }, Incident::draw(random)]);
        }

        let mut rules = Rules::NEWEST;
        if random.chance(10) {
            rules = random.pick(&[Rules::THIRD, Rules::FOURTH]);
            incidents.push(Incident::FormatSwitches);
        }

        Self {
            seed,
            rules,
            engines,
            incidents,
            unseen_percent: random.pick(&[0, 10]),
            has_unreliable_answers: random.chance(50),
            parked_max: random.chance(20).then_some(32),
        }
    }
}

impl EngineSetup {
    fn draw(design: EngineDesign, random: &mut Random) -> Self {
        Self {
            design,
            traffic: random.pick(&[
                WorkloadKind::Chats,
                WorkloadKind::Agents,
                WorkloadKind::Documents,
                WorkloadKind::ShortPrompts,
            ]),
            is_warm: random.chance(70),
            kept: random.pick(&[0, 8]),
            reports_size: random.chance(50),
        }
    }
}

impl Incident {
    fn draw(random: &mut Random) -> Self {
        let steps = 1 + random.below(40);
        match random.below(10) {
            0..2 => Self::MessagesLost {
                percent: 1,
                steps: 80,
            },
            2 => Self::MessagesLost { percent: 10, steps },
            3..5 => Self::Outage { steps: 2 * steps },
            5 => Self::IngestorRestarts,
            6 => Self::StoreFull { steps },
            7 => Self::StoreLost,
            8 => Self::StoreRestored { steps },
            _ => Self::Failover { steps },
        }
    }
}
