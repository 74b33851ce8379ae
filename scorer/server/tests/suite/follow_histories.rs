//! A replica and a store whose histories have parted.

use std::time::Duration;

use futures::FutureExt;
use indexer_store::{WatchError, WatchItem};
use proto_model::Revision;

use crate::follow::{deltas, held, play, snapshot};

#[tokio::test(start_paused = true)]
async fn fingerprint_mismatch_reloads_the_replica_and_raises_a_finding() {
    let (history, at) = (proto_model::HistoryId(1), Revision(5));
    let own = Some(proto_model::Fingerprint { history, hash: 2 });
    let mut first = snapshot(5, &[1]);
    first[2] = Ok(WatchItem::SnapshotEnd {
        revision: at,
        at_ms: 0,
        fingerprint: own,
    });
    let diverged = vec![Err(WatchError::Diverged { at })];

    let (replica, script) = play(vec![first, diverged, snapshot(6, &[9])], 6).await;

    assert_eq!(*script.began.lock(), [None, Some(at), None]);
    assert_eq!(*script.fingerprints.lock(), [None, own, None]);
    assert_eq!((held(&replica, &[1]), held(&replica, &[9])), (0, 1));
    let mut findings = common_server::finding::current().into_iter();
    assert!(findings.any(|it| it.subject == "the copy of store-1"));
}

/// The revisions of a store that went back meet the replica's again, but mean other changes.
#[tokio::test(start_paused = true)]
async fn replica_needs_a_new_snapshot_after_store_rollback_or_lag() {
    let (offered, at) = (Revision(3), Revision(5));
    let went_back = WatchError::WentBack { offered, at };

    for (end, refusals) in [(went_back, 1), (WatchError::Lagged { at }, 0)] {
        let mut plays = vec![snapshot(5, &[1]), vec![Err(end)]];
        plays.extend([vec![deltas(6, &[2])], snapshot(6, &[9])]);
        let (replica, script) = play(plays, 6).await;
        assert_eq!(*script.began.lock(), [None, Some(at), None, None]);
        assert_eq!((held(&replica, &[1]), held(&replica, &[9])), (0, 1));
        assert_eq!(replica.refusals(), refusals);
    }
}

#[tokio::test(start_paused = true)]
async fn replica_follows_a_rolled_back_store_without_a_restart() {
    let mut restored = snapshot(3, &[9]);
    restored.push(deltas(4, &[10]));
    let mut plays = vec![snapshot(100, &[1])];
    plays.extend(vec![restored; 6]);
    let (replica, _) = play(plays, 100).await;

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(held(&replica, &[1]), 1, "a node may lag for this long");

    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(replica.content().revision(), Revision(4));
    assert_eq!(held(&replica, &[1]), 0);
    assert_eq!(held(&replica, &[9, 10]), 2);
    assert!(!replica.store_went_back());

    let next_write = replica.reached(Revision(5)).now_or_never();
    assert!(next_write.is_none(), "the lost revisions count as reached");
}
