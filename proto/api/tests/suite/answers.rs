//! Changes on the wire; malformed changes are told.

use proto_api::{InvalidResponse, v1};
use proto_model::{
    BlockKey, CacheGroup, Cursor, Delta, Endpoint, EngineHash, Extras, GroupNeeds, Holder,
    Incarnation, KeySpace, Learning, LearningPhase, Medium, Profile, Publisher, PublisherStatus,
    Question, Rank, Source, SpaceAnnounced, Timestamp, Trust,
};

fn publisher() -> Publisher {
    let endpoint = Endpoint::new("east", "10.0.0.1:8000").expect("valid");
    Publisher {
        endpoint,
        rank: Rank(3),
    }
}

fn deltas() -> Vec<Delta> {
    let space = KeySpace {
        profile: Profile::Content,
        model: "m".to_owned(),
        lora: Some("a".to_owned()),
        block_size: 16,
        extras: Extras::Hidden,
    };
    let with = |extras| {
        let (publisher, space) = (publisher(), space.clone());
        Delta::Space(SpaceAnnounced {
            publisher,
            space: KeySpace { extras, ..space },
        })
    };
    let group = CacheGroup {
        number: 300,
        needs: GroupNeeds::Window(64),
    };
    let cursor = Cursor {
        incarnation: Incarnation(4),
        next: 5,
        timestamp: Timestamp(6),
        trust: Trust::Suspect,
    };
    let keys = vec![BlockKey(1), BlockKey(u64::MAX)];
    vec![
        Delta::HolderBegan {
            holder: Holder(1),
            publisher: publisher(),
            source: Source::Estimated,
        },
        Delta::HolderEnded { holder: Holder(1) },
        Delta::Stored {
            holder: Holder(2),
            medium: Medium::Remote,
            keys: keys.clone(),
        },
        Delta::Removed {
            holder: Holder(2),
            medium: Medium::Gpu,
            keys,
        },
        Delta::Status(PublisherStatus {
            publisher: publisher(),
            model: "m".to_owned(),
            cursor,
            parked: 7,
            lost: 8,
            markers: [0, 9, 0, 1],
            has_split_groups: true,
        }),
        with(Extras::Hidden),
        with(Extras::Lookahead(1)),
        with(Extras::Group(group)),
        with(Extras::Inner {
            anchor: 0,
            lookahead: 1,
        }),
        Delta::PublisherRemoved {
            publisher: publisher(),
        },
        Delta::QuestionAsked(Box::new(Question {
            publisher: publisher(),
            parent: EngineHash(1),
            space: space.clone(),
            key: Some(BlockKey(0)),
            blocks: 3,
        })),
        Delta::QuestionClosed {
            publisher: publisher(),
            parent: EngineHash(1),
        },
        learning(None),
        learning(Some(LearningPhase::Checking { percent: 99 })),
        learning(Some(LearningPhase::Linking)),
        learning(Some(LearningPhase::Done)),
        Delta::SpaceEnded(SpaceAnnounced {
            publisher: publisher(),
            space,
        }),
    ]
}

fn learning(phase: Option<LearningPhase>) -> Delta {
    Delta::Learning {
        publisher: publisher(),
        learning: phase.map(|phase| Learning {
            phase,
            has_proven_hashes: true,
            sweeping: proto_model::MediumSet::EMPTY.with(Medium::Cpu),
        }),
    }
}

#[test]
fn every_change_survives_the_wire() {
    for delta in deltas() {
        assert_eq!(Delta::try_from(v1::Delta::from(&delta)), Ok(delta));
    }
}

#[test]
fn malformed_deltas_give_specific_errors() {
    use v1::delta::Change;
    assert_eq!(
        Delta::try_from(v1::Delta { change: None }),
        Err(InvalidResponse::Missing("change"))
    );

    let began = v1::HolderBegan {
        holder: 1,
        publisher: None,
        source: v1::Source::Confirmed.into(),
    };
    let change = Some(Change::HolderBegan(began));
    assert_eq!(
        Delta::try_from(v1::Delta { change }),
        Err(InvalidResponse::Missing("publisher"))
    );

    let stored = v1::BlocksChanged {
        holder: 1,
        medium: 9,
        keys: vec![],
    };
    let change = Some(Change::Stored(stored));
    assert_eq!(
        Delta::try_from(v1::Delta { change }),
        Err(InvalidResponse::Unknown {
            field: "medium",
            value: 9
        })
    );

    let Some(Change::Space(mut space)) = v1::Delta::from(&deltas()[5]).change else {
        panic!("the sixth delta announces a space");
    };
    space.space.as_mut().expect("set").scope ^= 1;
    let change = Some(Change::Space(space));
    assert!(matches!(
        Delta::try_from(v1::Delta { change }),
        Err(InvalidResponse::Scope { .. })
    ));
}
