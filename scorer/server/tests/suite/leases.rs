//! Trust follows the ingestors' leases.

use std::sync::Arc;
use std::time::Duration;

use indexer_store::{IndexWriter, WatchItem, clock};
use proto_api::v1::Trust;
use proto_model::{
    Batch, Command, Delta, IngestorId, Lease, LeaseRenewal, LeaseTerm, LeasedPublisher, Medium,
    Revision, RouteRecorded, Timestamp,
};
use scorer_server::{ModelsSettings, Routes, ScorerSettings, index_listing, report_unleased};

use crate::common::trust::{agreed_trust, reason_of_miss};
use crate::common::{World, publisher, space, stored, tokens};
use crate::follow::{late, play, snapshot};

const ENGINES: [&str; 3] = ["c/a:1", "c/b:1", "c/c:1"];

async fn fill(world: &World) {
    let space = space("m", None, 4);
    for engine in ENGINES {
        let changes = vec![stored(&space, &tokens(1, 8), Medium::Gpu)];
        world.publish(&publisher(engine, 0), &space, changes).await;
    }
}

/// `listed` has positions in [`ENGINES`], each with whether it is heard.
pub(crate) fn renewal(ingestor: u64, number: u64, listed: &[(usize, bool)]) -> LeaseRenewal {
    let entry = |&(engine, is_heard): &(usize, bool)| LeasedPublisher {
        publisher: publisher(ENGINES[engine], 0),
        unheard_since: (!is_heard).then(|| Timestamp(clock().0 - 60_000_000)),
    };
    LeaseRenewal {
        term: LeaseTerm {
            ingestor: IngestorId(ingestor),
            number,
            version: number,
            renewed_at: RouteRecorded::BY_STORE,
            heard_at: RouteRecorded::BY_STORE,
            is_leaving: false,
        },
        publishers: Some(listed.iter().map(entry).collect()),
        ended: Vec::new(),
    }
}

/// Which engines are `exact`. An answer and the listing must agree on it.
async fn exact(world: &World) -> Vec<bool> {
    let answer = world.score_tokens("m", tokens(1, 9)).await;
    let scored_endpoints = answer.endpoints.iter();
    let answered: Vec<_> = scored_endpoints
        .map(|scored| (scored.trust(), scored.unheard_ms > 0))
        .collect();

    let (scored_endpoints, _) = index_listing(world.scorer.engines()).expect("listed");
    let listed = scored_endpoints
        .iter()
        .map(|scored| (scored.trust(), scored.unheard_ms > 0));
    assert!(listed.eq(answered.iter().copied()));

    let is_exact = |(trust, is_unheard)| {
        assert_eq!(trust == Trust::Suspect, is_unheard);
        trust == Trust::Exact
    };
    answered.into_iter().map(is_exact).collect()
}

#[tokio::test(start_paused = true)]
async fn leased_publisher_is_exact_only_while_an_unexpired_lease_reports_it_reachable() {
    let world = World::new().await;
    let renew = |renewal| world.append(Command::RenewLease(renewal));

    // The lease comes before the publishers' first messages.
    renew(renewal(1, 1, &[(0, true), (1, false)])).await;
    fill(&world).await;
    assert_eq!(exact(&world).await, [true, false, true]);

    renew(renewal(2, 1, &[(1, true)])).await;
    assert_eq!(exact(&world).await, [true, true, true]);

    tokio::time::advance(Lease::DURATION + Duration::from_secs(1)).await;
    assert_eq!(exact(&world).await, [false; 3]);

    // The store's clock has stood still, as for a renewal that has waited for a majority.
    renew(renewal(2, 2, &[(1, true)])).await;
    assert_eq!(exact(&world).await, [false; 3]);

    let taking_over = LeaseRenewal {
        ended: vec![(IngestorId(1), 1)],
        ..renewal(2, 3, &[(0, true), (1, false)])
    };
    renew(taking_over).await;
    assert_eq!(exact(&world).await, [true, false, false]);

    let answer = world.score_tokens("m", tokens(1, 9)).await;
    assert!(answer.endpoints[1].unheard_ms >= 60_000);
    assert_eq!(agreed_trust(&world.scorer, &answer)[1], "suspect unheard");
}

#[tokio::test(start_paused = true)]
async fn publisher_is_unheard_once_it_has_lacked_a_required_lease_for_ten_seconds() {
    let world = World::new().await;
    fill(&world).await;
    tokio::time::advance(2 * Lease::DURATION).await;
    assert_eq!(exact(&world).await, [true; 3], "the store has no leases");

    world
        .append(Command::RenewLease(renewal(1, 1, &[(1, true)])))
        .await;
    tokio::time::advance(Lease::DURATION * 2 / 3).await;
    world.append(Command::RenewLease(renewal(1, 2, &[]))).await;
    fill(&world).await;
    assert_eq!(exact(&world).await, [true; 3]);

    tokio::time::advance(Lease::DURATION * 2 / 3).await;
    assert_eq!(exact(&world).await, [false, true, false]);

    world
        .append(Command::RenewLease(renewal(2, 1, &[(0, true)])))
        .await;
    assert_eq!(exact(&world).await, [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn unheard_publisher_stays_unheard_when_its_last_lease_drops_it() {
    let world = World::new().await;
    let renew = |renewal| world.append(Command::RenewLease(renewal));
    renew(renewal(1, 1, &[(0, false), (1, true), (2, true)])).await;
    fill(&world).await;
    tokio::time::advance(2 * Lease::DURATION).await;

    renew(renewal(1, 2, &[])).await;

    assert_eq!(exact(&world).await, [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn publisher_needs_no_lease_beside_a_full_one_or_only_that_of_store_api_writers() {
    let entry = |rank| LeasedPublisher {
        publisher: publisher("c/other:1", rank),
        unheard_since: None,
    };
    let entries = LeasedPublisher::WEIGHT_MAX / entry(0).weight();
    let full = LeaseRenewal {
        publishers: Some((0..).map(entry).take(entries).collect()),
        ..renewal(1, 1, &[])
    };

    for lease in [full, renewal(IngestorId::STORE_API.0, 1, &[])] {
        let world = World::new().await;
        world.append(Command::RenewLease(lease)).await;
        fill(&world).await;

        tokio::time::advance(2 * Lease::DURATION).await;

        assert_eq!(exact(&world).await, [true; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn scorer_appends_one_lease_for_the_publishers_that_have_none() {
    let world = World::new().await;
    world
        .append(Command::RenewLease(renewal(1, 1, &[(0, true)])))
        .await;
    fill(&world).await;
    let writers = vec![Arc::clone(&world.store) as _];
    let (routes, _) = Routes::new(&world.scorer, "default".to_owned(), writers);
    let before = world.store.revision();

    let reporting = report_unleased(&world.scorer, routes);
    tokio::time::timeout(3 * Lease::DURATION, reporting)
        .await
        .ok();

    assert_eq!(world.store.revision().0, before.0 + 1);
    let lease = world.store.leases().remove(1);
    let listed: Vec<_> = lease
        .publishers
        .iter()
        .map(|entry| entry.publisher.clone())
        .collect();
    assert_eq!(listed, [1, 2].map(|engine| publisher(ENGINES[engine], 0)));
    assert_eq!(exact(&world).await, [false; 3]);
}

#[tokio::test]
async fn a_lease_that_lapsed_before_the_scorer_started_counts_as_lapsed() {
    let world = World::unfollowed(ModelsSettings::default(), ScorerSettings::default());
    let mut lapsed = renewal(1, 1, &[(0, true)]);
    lapsed.term.renewed_at = Timestamp(clock().0 - 3_600_000_000);
    lapsed.term.heard_at = lapsed.term.renewed_at;
    for renewal in [lapsed, renewal(2, 1, &[(1, true)])] {
        let commands = vec![Command::RenewLease(renewal)];
        let appended = world.store.append(&Batch { commands }).await;
        appended.expect("appended");
    }

    world.follow();
    let replica = world.scorer.scoring().replicas().first();
    replica.reached(Revision(0)).await;
    fill(&world).await;
    assert_eq!(exact(&world).await, [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn miss_is_blamed_on_engine_exit_only_if_other_engines_are_reachable() {
    for (is_holder_heard, is_other_heard, expected) in [
        (true, true, "ineligible_holder"),
        (false, true, "engine_ended"),
        (false, false, "ineligible_holder"),
    ] {
        let world = World::new().await;
        fill(&world).await;
        let space = space("m", None, 4);
        let changes = vec![stored(&space, &tokens(2, 8), Medium::Gpu)];
        world
            .publish(&publisher(ENGINES[0], 0), &space, changes)
            .await;

        let heard = renewal(1, 1, &[(0, is_holder_heard), (1, is_other_heard)]);
        world.append(Command::RenewLease(heard)).await;
        assert_eq!(reason_of_miss(&world, tokens(2, 9), "b:1").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn engine_with_an_expired_lease_is_listed_as_behind_only_while_its_events_arrive() {
    let world = World::new().await;
    let behind = || {
        let (scored_endpoints, _) = index_listing(world.scorer.engines()).expect("listed");
        scored_endpoints
            .iter()
            .map(|scored| scored.behind)
            .collect::<Vec<_>>()
    };
    let heard = renewal(1, 1, &[(0, true), (1, true)]);
    let of_store_api_writers = renewal(IngestorId::STORE_API.0, 1, &[(2, true)]);
    world
        .append(Command::RenewLease(of_store_api_writers))
        .await;
    world.append(Command::RenewLease(heard)).await;
    fill(&world).await;

    tokio::time::advance(Lease::DURATION + Duration::from_secs(2)).await;
    assert_eq!(behind(), [false; 3], "the ingestor may have died");

    fill(&world).await;
    assert_eq!(behind(), [true, true, false]);

    tokio::time::advance(3 * Lease::DURATION).await;
    assert_eq!(behind(), [false; 3]);
}

/// Nodes that have all restarted commit a renewal that was logged before the outage.
#[tokio::test(start_paused = true)]
async fn lease_delayed_by_an_outage_keeps_its_age() {
    let world = World::new().await;
    fill(&world).await;
    let content = world.scorer.scoring().replicas().first().content();
    let status = content
        .directory()
        .publishers()
        .find_map(|known| known.status.clone())
        .expect("filled");

    let mut term = renewal(1, 1, &[]).term;
    term.renewed_at = clock();
    term.heard_at = term.renewed_at;
    let heard = LeasedPublisher {
        publisher: status.publisher.clone(),
        unheard_since: None,
    };
    let undated = WatchItem::Deltas {
        revision: Revision(6),
        applied_at_ms: 0,
        deltas: [Delta::LeaseRenewed {
            term,
            publishers: Some([heard].into()),
        }]
        .into(),
        fingerprint: None,
    };
    let mut items = snapshot(5, &[1]);
    items[1] = Ok(WatchItem::Snapshot([Delta::Status(status)].into()));
    items.extend([late(5, 25), Ok(undated)]);

    let (replica, _) = play(vec![items], 6).await;

    let now = tokio::time::Instant::now();
    assert!(replica.content().directory().unheard_ms(0, now) >= 25_000);
}
