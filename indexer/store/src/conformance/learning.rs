//! Cases about the recovery from missed events, and about key spaces that end.

use proto_model::{
    Ancestry, Batch, Command, EngineHash, EventsCommand, Incarnation, KeySpace, LearningPhase,
    Medium, Publisher, Sweep, Trust,
};

use super::append;
use super::drains::await_newest_rules;
use super::make::{batch, events, keys, message, publisher, removed, space, stored};
use super::reader::Reader;
use crate::seam::{IndexWatch, IndexWriter};

/// The batches of one outage and of the learning after it, in order. In the lost messages, the
/// engine has removed blocks 11 and 12, and has stored 3, 21 and 22.
#[derive(Debug)]
pub struct OutageRecoveryBatches {
    pub publisher: Publisher,
    /// Blocks 1, 2, 11 and 12, the gap, a sweep, and then 4 and 23, which ask about their parents.
    pub gap: Batch,
    /// The first adds blocks 3 and 4, and the second 21 to 23.
    pub answers: [Batch; 2],
    /// Ends the revalidation, which drops blocks 11 and 12.
    pub turnover: Batch,
}

impl Default for OutageRecoveryBatches {
    fn default() -> Self {
        let publisher = publisher(9);
        let sent = |sequence, changes| {
            events(
                &publisher,
                vec![message(sequence, 1_000 + sequence, changes)],
            )
        };
        let passing: Vec<u64> = (31..40).collect();

        Self {
            gap: batch(vec![
                sent(0, vec![stored(None, &[1, 2]), stored(None, &[11, 12])]),
                Command::Gap {
                    publisher: publisher.clone(),
                    incarnation: Some(Incarnation(1)),
                    next: 5,
                },
                Command::Sweep(Sweep {
                    publisher: publisher.clone(),
                    medium: Medium::Gpu,
                    above: 3,
                }),
                sent(5, vec![stored(Some(3), &[4]), stored(Some(22), &[23])]),
            ]),
            answers: [
                answer(&publisher, &[1, 2, 3]),
                answer(&publisher, &[21, 22]),
            ],
            turnover: batch(vec![
                sent(6, vec![stored(None, &passing)]),
                sent(7, vec![removed(&passing)]),
            ]),
            publisher,
        }
    }
}

fn answer(publisher: &Publisher, hashes: &[u64]) -> Batch {
    batch(vec![Command::Answer(Ancestry {
        publisher: publisher.clone(),
        scope: space().scope(),
        keys: keys(hashes),
        hashes: hashes.iter().copied().map(EngineHash).collect(),
    })])
}

/// Appends the batch, and checks that a new snapshot has what `live` has from its deltas.
async fn append_and_compare(
    store: &(impl IndexWriter + IndexWatch),
    live: &mut Reader,
    batch: &Batch,
) {
    let revision = append(store, batch).await.revision;
    live.follow(store, revision).await;

    let mut late = Reader::new(store);
    late.follow(store, revision).await;
    assert_eq!(late.replica, live.replica);
}

/// A reader that has its snapshot, so that it gets all further changes as deltas.
async fn live_reader(store: &(impl IndexWriter + IndexWatch)) -> Reader {
    await_newest_rules(store).await;
    let mut live = Reader::new(store);
    let revision = append(store, &Batch::default()).await.revision;
    live.follow(store, revision).await;
    live
}

/// Questions, answers and the sweep reach live and late readers alike. A repeated answer changes
/// nothing.
pub async fn cache_is_learned_after_missed_events(store: impl IndexWriter + IndexWatch) {
    let outage = OutageRecoveryBatches::default();
    let engine = &outage.publisher;
    let mut live = live_reader(&store).await;

    let steps: [(&Batch, &[u64], usize, Trust); 6] = [
        (&outage.gap, &[3, 22], 4, Trust::Suspect),
        (&outage.answers[0], &[22], 6, Trust::Suspect),
        (&outage.answers[0], &[22], 6, Trust::Suspect),
        (&outage.answers[1], &[], 9, Trust::Suspect),
        (&outage.turnover, &[], 7, Trust::Partial),
        (&outage.answers[1], &[], 7, Trust::Partial),
    ];
    for (batch, asked, held, trust) in steps {
        append_and_compare(&store, &mut live, batch).await;

        let status = live.replica.status(engine).expect("it is known");
        assert_eq!(live.replica.asked(), asked);
        assert_eq!(live.replica.held(engine), held);
        assert_eq!(status.cursor.trust, trust);
    }

    let blocks = live.replica.blocks(engine);
    for key in [keys(&[1, 2, 3, 4]), keys(&[21, 22, 23])].concat() {
        assert!(blocks.contains(&(Medium::Gpu, key)));
    }
    let learning = live.replica.learning(engine).expect("it has missed events");
    assert_eq!(learning.phase, LearningPhase::Linking);
    assert!(learning.has_proven_hashes);
}

/// The answer passes every limit on its way to the state. Only its first blocks were asked about.
pub async fn ancestry_answer_of_maximum_length_is_accepted(store: impl IndexWriter + IndexWatch) {
    let outage = OutageRecoveryBatches::default();
    let mut live = live_reader(&store).await;
    append(&store, &outage.gap).await;

    // Large numbers take the most bytes.
    let chain = [1, 2, 3].into_iter().chain((0..u64::MAX).rev());
    let hashes: Vec<u64> = chain.take(Ancestry::BLOCKS_MAX).collect();
    append_and_compare(&store, &mut live, &answer(&outage.publisher, &hashes)).await;

    assert_eq!(live.replica.asked(), [22]);
    assert_eq!(live.replica.held(&outage.publisher), 6);
}

/// An engine with one adapter at a time uses more names than it may have key spaces.
pub async fn lora_adapter_churn_does_not_exhaust_key_spaces(store: impl IndexWriter + IndexWatch) {
    const ADAPTERS: u64 = 1_100;

    let engine = publisher(1);
    let use_adapter = |number: u64| {
        let changes = vec![removed(&[number]), stored(None, &[number + 1])];
        Command::Events(EventsCommand {
            publisher: engine.clone(),
            model: "model".to_owned(),
            spaces: vec![KeySpace {
                lora: Some(format!("adapter-{number}")),
                ..space()
            }],
            messages: vec![message(number, 1_000 + number, changes)],
        })
    };

    let mut live = live_reader(&store).await;
    for numbers in [0..ADAPTERS / 2, ADAPTERS / 2..ADAPTERS] {
        let commands = numbers.map(use_adapter).collect();
        append_and_compare(&store, &mut live, &batch(commands)).await;
    }

    let cursor = live.replica.status(&engine).expect("it is known").cursor;
    assert_eq!((cursor.next, cursor.trust), (ADAPTERS, Trust::Exact));
    assert_eq!(live.replica.held(&engine), 1);
}
