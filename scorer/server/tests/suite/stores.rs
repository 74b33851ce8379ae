//! One scorer on several stores: who holds what, under which name, and how far
//! each store is known.

use std::sync::Arc;
use std::time::Duration;

use crate::common::several::{Several, named};
use crate::common::trust::agreed_trust;
use crate::common::{publisher, tokens};
use futures::StreamExt;
use indexer_store::{IndexWatch, Position, WatchItem, WatchStream};
use proto_api::v1::Trust;
use proto_api::{FailureKind, Input, ReplicaState, ScoreQuery};
use proto_model::Revision;

fn all(text: &[(&str, u32)]) -> Vec<(String, u32)> {
    let scored_endpoints = text.iter();
    scored_endpoints
        .map(|(name, tokens)| ((*name).to_owned(), *tokens))
        .collect()
}

/// Both stores call their clusters `default`, and use one address.
async fn labelled() -> (Several, Vec<u32>) {
    let several = Several::new([Some("east"), Some("west")]).await;
    let prompt = tokens(1, 17);
    let same = publisher("10.0.0.1:8000", 0);
    several.publish(0, &same, &prompt).await;
    several.publish(1, &same, &prompt[..8]).await;
    let other = publisher("10.0.0.2:8000", 0);
    several.publish(1, &other, &prompt[..12]).await;
    (several, prompt)
}

#[tokio::test]
async fn score_merges_all_stores_under_their_labels() {
    let (several, prompt) = labelled().await;

    let answer = several.score(&prompt, &[]).await;

    assert_eq!(
        named(&answer),
        all(&[
            ("east/10.0.0.1:8000#0", 16),
            ("west/10.0.0.2:8000#0", 12),
            ("west/10.0.0.1:8000#0", 8),
        ])
    );
    assert!(answer.endpoints.iter().all(|of| of.trust() == Trust::Exact));
    assert_eq!(answer.warnings, [""; 0]);
}

#[tokio::test]
async fn score_reports_revision_and_state_per_store() {
    let (several, prompt) = labelled().await;

    let answer = several.score(&prompt, &[]).await;
    assert_eq!(answer.revision, 0, "revisions of two stores");
    assert_eq!(answer.state(), ReplicaState::Live);
    let stores = answer.stores.iter();
    let stores: Vec<_> = stores
        .map(|store| (&store.cluster[..], store.revision, store.state()))
        .collect();
    let at = |number: usize| several.worlds[number].store.revision().0;
    assert_eq!(
        stores,
        [
            ("east", at(0), ReplicaState::Live),
            ("west", at(1), ReplicaState::Live)
        ]
    );
    let oldest = answer.stores.iter().map(|store| store.age_ms).max();
    assert_eq!(Some(answer.age_ms), oldest);

    let single = several.worlds[0].score_tokens("m", prompt).await;
    assert_eq!((single.revision, single.stores), (at(0), Vec::new()));
}

#[tokio::test]
async fn candidates_are_distinguished_by_store_label() {
    let (several, prompt) = labelled().await;

    let answer = several.score(&prompt, &["west/10.0.0.1:8000"]).await;
    assert_eq!(named(&answer), all(&[("west/10.0.0.1:8000#0", 8)]));

    let answer = several
        .score(&prompt, &["10.0.0.1:8000", "default/10.0.0.2"])
        .await;
    assert_eq!(
        named(&answer),
        all(&[("east/10.0.0.1:8000#0", 16), ("west/10.0.0.1:8000#0", 8)])
    );
    assert_eq!(
        answer.unknown_candidates,
        ["default/10.0.0.2"],
        "the label replaces the cluster of the endpoint's own name"
    );
}

#[tokio::test]
async fn unlabelled_stores_keep_their_endpoints_cluster_names() {
    let several = Several::new([None, None]).await;
    let prompt = tokens(1, 9);
    several
        .publish(0, &publisher("a/10.0.0.1", 0), &prompt)
        .await;
    several
        .publish(1, &publisher("b/10.0.0.1", 0), &prompt[..4])
        .await;

    let answer = several.score(&prompt, &[]).await;

    assert_eq!(
        named(&answer),
        all(&[("a/10.0.0.1#0", 8), ("b/10.0.0.1#0", 4)])
    );
    let stores: Vec<_> = answer
        .stores
        .iter()
        .map(|store| &store.cluster[..])
        .collect();
    assert_eq!(stores, ["store-1", "store-2"]);
    assert_eq!(answer.warnings, [""; 0]);
}

#[tokio::test]
async fn endpoint_name_in_two_stores_gets_the_shorter_match_and_suspect_trust() {
    let several = Several::new([None, None]).await;
    let prompt = tokens(1, 17);
    let same = publisher("10.0.0.1:8000", 0);
    several.publish(0, &same, &prompt).await;
    several.publish(1, &same, &prompt[..8]).await;
    let alone = publisher("10.0.0.2:8000", 0);
    several.publish(1, &alone, &prompt[..12]).await;
    let answer = several.score(&prompt, &[]).await;
    let expected = [
        ("default/10.0.0.2:8000#0", 12),
        ("default/10.0.0.1:8000#0", 8),
    ];
    assert_eq!(named(&answer), all(&expected), "never 16, never 24");
    let trust: Vec<_> = answer.endpoints.iter().map(|of| of.trust()).collect();
    assert_eq!(trust, [Trust::Exact, Trust::Suspect]);
    assert_eq!(
        agreed_trust(&several.scorer, &answer),
        ["exact none", "suspect shared_name"]
    );
    assert!(
        answer.warnings[0].contains("default/10.0.0.1:8000#0"),
        "{:?}",
        answer.warnings
    );

    // One of them holds nothing of this prompt, and so has no score of its own.
    let other = tokens(2, 9);
    several.publish(0, &same, &other).await;
    let answer = several.score(&other, &[]).await;
    assert_eq!(named(&answer), all(&[("default/10.0.0.1:8000#0", 0)]));
}

#[tokio::test]
async fn name_collision_under_one_store_label_gets_the_shorter_match() {
    let several = Several::new([Some("east"), Some("west")]).await;
    let prompt = tokens(1, 17);
    several
        .publish(0, &publisher("a/10.0.0.1", 0), &prompt)
        .await;
    several
        .publish(0, &publisher("b/10.0.0.1", 0), &prompt[..8])
        .await;

    let answer = several.score(&prompt, &[]).await;

    assert_eq!(named(&answer), all(&[("east/10.0.0.1#0", 8)]));
    assert_eq!(answer.endpoints[0].trust(), Trust::Suspect);
}

#[tokio::test]
async fn closed_store_turns_stale_while_other_stores_stay_live() {
    let (several, prompt) = labelled().await;

    several.worlds[0].store.close().await;
    let east = several.replicas.first();
    while east.state() != ReplicaState::Stale {
        tokio::task::yield_now().await;
    }
    several
        .publish(1, &publisher("10.0.0.3:8000", 0), &prompt)
        .await;

    let answer = several.score(&prompt, &[]).await;
    let expected = [
        ("east/10.0.0.1:8000#0", 16),
        ("west/10.0.0.3:8000#0", 16),
        ("west/10.0.0.2:8000#0", 12),
        ("west/10.0.0.1:8000#0", 8),
    ];
    assert_eq!(named(&answer), all(&expected));

    assert_eq!(answer.state(), ReplicaState::Stale);
    let states: Vec<_> = answer.stores.iter().map(|store| store.state()).collect();
    assert_eq!(states, [ReplicaState::Stale, ReplicaState::Live]);
    let [warning] = &answer.warnings[..] else {
        panic!("one warning: {:?}", answer.warnings)
    };
    assert!(
        warning.contains("east") && !warning.contains("west"),
        "{warning}"
    );
}

#[tokio::test(start_paused = true)]
async fn readiness_waits_10_seconds_for_an_unreachable_store() {
    let several = Several::unfollowed([Some("east"), Some("west")]).await;
    several.follow(1);
    let west = several.replicas.iter().nth(1).expect("one of two");
    west.reached(Revision(0)).await;
    let began = tokio::time::Instant::now();
    let stores = several.stores();
    let ready = tokio::time::timeout(Duration::from_secs(60), several.replicas.ready(&stores));
    ready.await.expect("ready without the east");
    assert!(began.elapsed() >= Duration::from_secs(10));
}

#[tokio::test]
async fn scoring_starts_as_soon_as_one_store_is_loaded() {
    let several = Several::unfollowed([Some("east"), Some("west")]).await;
    let prompt = tokens(1, 9);
    let space = crate::common::space("m", None, 4);
    let stored = crate::common::stored(&space, &prompt, proto_model::Medium::Gpu);
    let west = &several.worlds[1];
    west.publish(&publisher("10.0.0.1", 0), &space, vec![stored])
        .await;

    let query = ScoreQuery::new("m", Input::Tokens(prompt.clone()));
    let failure = several.ask(query).await.expect_err("nothing is loaded");
    assert_eq!(failure.kind, FailureKind::Unavailable);

    several.follow(1);
    let replicas: Vec<_> = several.replicas.iter().collect();
    replicas[1].reached(Revision(0)).await;
    let answer = several.score(&prompt, &[]).await;
    assert_eq!(named(&answer), all(&[("west/10.0.0.1#0", 8)]));
    assert_eq!(answer.state(), ReplicaState::Stale);
    assert_eq!(answer.stores[0].state(), ReplicaState::Starting);
    assert_eq!(answer.stores[0].revision, 0);
    assert!(
        answer.warnings[0].contains("east is not loaded"),
        "{:?}",
        answer.warnings
    );
    assert!(!replicas[0].is_complete() && !replicas[0].is_followed());

    several.follow(0);
    several.replicas.complete().await;
    let answer = several.score(&prompt, &[]).await;
    assert_eq!(
        (answer.state(), answer.warnings),
        (ReplicaState::Live, Vec::new())
    );
}

/// A store whose snapshot ends at a time. Until then it sends pieces, as Raft does, or loads, as Redis does.
#[derive(Clone, Copy)]
struct LargeStore {
    ends_at: tokio::time::Instant,
    sends_pieces: bool,
}

impl IndexWatch for LargeStore {
    fn watch_from(&self, _: Option<Position>) -> WatchStream {
        let store = *self;
        let begin = futures::stream::once(async move {
            if !store.sends_pieces {
                tokio::time::sleep_until(store.ends_at).await;
            }
            WatchItem::SnapshotBegin
        });
        let rest = futures::stream::repeat(()).then(move |()| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if tokio::time::Instant::now() < store.ends_at {
                return WatchItem::Snapshot(Vec::new().into());
            }
            WatchItem::SnapshotEnd {
                revision: Revision(1),
                at_ms: indexer_store::steady_ms(),
                fingerprint: None,
            }
        });
        begin.chain(rest).map(Ok).boxed()
    }

    fn is_loading(&self) -> bool {
        !self.sends_pieces
    }
}

#[tokio::test(start_paused = true)]
async fn readiness_waits_for_a_store_that_is_still_loading() {
    for sends_pieces in [true, false] {
        let several = Several::unfollowed([Some("large"), Some("small")]).await;
        let mut stores = several.stores();
        stores[0] = Arc::new(LargeStore {
            ends_at: tokio::time::Instant::now() + Duration::from_secs(40),
            sends_pieces,
        });
        let large = several.replicas.first();
        tokio::spawn(Arc::clone(large).follow(Arc::clone(&stores[0]), several.stop.clone()));
        several.follow(1);

        several.replicas.ready(&stores).await;

        assert!(large.is_complete(), "pieces: {sends_pieces}");
    }
}
