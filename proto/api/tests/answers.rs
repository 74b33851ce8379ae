//! Answers and changes on the wire; malformed changes are told.

use proto_api::{
    EndpointScore, InvalidResponse, KeyProfile, PromptExtent, ReplicaState, RouteKeys, ScoreAnswer,
    StoreStanding, v1,
};
use proto_model::{
    BlockKey, CacheGroup, Cursor, Delta, Endpoint, Extras, GroupNeeds, Holder, Incarnation,
    KeySpace, Medium, Profile, Publisher, PublisherStatus, Rank, Revision, Source, SpaceAnnounced,
    Timestamp, Trust,
};

fn publisher() -> Publisher {
    let endpoint = Endpoint::new("east", "10.0.0.1:8000").expect("valid");
    Publisher {
        endpoint,
        rank: Rank(3),
    }
}

fn answer() -> ScoreAnswer {
    ScoreAnswer {
        model: "m".to_owned(),
        lora: Some("a".to_owned()),
        prompt_tokens: Some(100),
        endpoints: vec![EndpointScore {
            publisher: publisher(),
            matched_blocks: 6,
            reusable_tokens: 80,
            by_medium: [48, 16, 16, 0],
            score: 0.7,
            trust: Trust::Partial,
            incarnation: Incarnation(2),
            block_size: 16,
            profile: KeyProfile::Engine,
            last_event: Timestamp(12),
            speculative_tokens: 32,
        }],
        revision: Revision(9),
        age_ms: 5,
        state: ReplicaState::Stale,
        stores: vec![StoreStanding {
            cluster: "east".to_owned(),
            revision: Revision(9),
            age_ms: 5,
            state: ReplicaState::Starting,
        }],
        warnings: vec!["w".to_owned()],
        unknown_candidates: vec!["10.0.0.9".to_owned()],
        token_ids: vec![1, 2, 3],
        route_keys: vec![RouteKeys {
            profile: KeyProfile::Text,
            block_size: 64,
            keys: vec![BlockKey(1), BlockKey(u64::MAX)],
        }],
        prompt_blocks: 7,
        prompt_tokens_estimated: true,
        prompt_extent: PromptExtent::UntilMedia,
    }
}

#[test]
fn an_answer_is_sent_whole() {
    let expected = v1::ScoreResponse {
        request_id: "7".to_owned(),
        model: "m".to_owned(),
        lora: Some("a".to_owned()),
        prompt_tokens: 100,
        block_size: 16,
        endpoints: vec![v1::EndpointScore {
            cluster: "east".to_owned(),
            address: "10.0.0.1:8000".to_owned(),
            rank: 3,
            matched_blocks: 6,
            matched_tokens: 96,
            reusable_tokens: 80,
            by_medium: Some(v1::MediumTokens {
                gpu: 48,
                cpu: 16,
                disk: 16,
                remote: 0,
            }),
            score: 0.7,
            trust: v1::Trust::Partial.into(),
            incarnation: 2,
            block_size: 16,
            profile: v1::Profile::Engine.into(),
            last_event_us: 12,
            speculative_tokens: 32,
        }],
        revision: 9,
        age_ms: 5,
        state: v1::ReplicaState::Stale.into(),
        warnings: vec!["w".to_owned()],
        unknown_candidates: vec!["10.0.0.9".to_owned()],
        error: None,
        token_ids: vec![1, 2, 3],
        stores: vec![v1::StoreStanding {
            cluster: "east".to_owned(),
            revision: 9,
            age_ms: 5,
            state: v1::ReplicaState::Starting.into(),
        }],
        route_keys: vec![v1::RouteKeys {
            profile: v1::Profile::Text.into(),
            block_size: 64,
            keys: vec![1, u64::MAX],
        }],
        prompt_blocks: 7,
        prompt_tokens_estimated: true,
        prompt_extent: v1::PromptExtent::UntilMedia.into(),
    };
    assert_eq!(answer().into_response("7".to_owned()), expected);
}

#[test]
fn different_block_sizes_are_not_summed_up() {
    let mut mixed = answer();
    mixed.endpoints.push(EndpointScore {
        block_size: 64,
        ..mixed.endpoints[0].clone()
    });
    assert_eq!(mixed.into_response(String::new()).block_size, 0);
}

#[test]
fn blocks_of_text_are_no_tokens() {
    let mut estimated = answer();
    estimated.endpoints[0].profile = KeyProfile::Text;
    let response = estimated.into_response(String::new());
    assert_eq!(response.endpoints[0].matched_tokens, 0);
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
        }),
        with(Extras::Hidden),
        with(Extras::Lookahead(1)),
        with(Extras::Group(group)),
        Delta::PublisherRemoved {
            publisher: publisher(),
        },
    ]
}

#[test]
fn every_change_survives_the_wire() {
    for delta in deltas() {
        assert_eq!(Delta::try_from(v1::Delta::from(&delta)), Ok(delta));
    }
}

#[test]
fn malformed_changes_are_told() {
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
