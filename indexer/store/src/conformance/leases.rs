//! Cases about ingestors' leases.

use proto_model::{Command, Incarnation, LeaseTable, RouteRecorded};

use super::append;
use super::drains::await_newest_rules;
use super::make::{batch, lease, one, publisher};
use super::reader::Reader;
use crate::seam::{IndexWatch, IndexWriter};

/// Each lease as its ingestor, its number, and how many publishers it names.
fn summary(table: &LeaseTable) -> Vec<(u64, u64, usize)> {
    let leases = table.leases.iter();
    leases
        .map(|lease| {
            (
                lease.term.ingestor.0,
                lease.term.number,
                lease.publishers.len(),
            )
        })
        .collect()
}

/// Writers, live readers and late readers see the same leases, each with the store's time.
pub async fn leases_are_seen_by_writers_and_watchers(store: impl IndexWriter + IndexWatch) {
    await_newest_rules(&store).await;
    let mut live = Reader::new(&store);
    let first = append(&store, &one(1, 0, 1, 1)).await;
    assert_eq!(first.leases, None);
    live.follow(&store, first.revision).await;

    append(&store, &lease(1, 1, Some(2), &[])).await;
    append(&store, &lease(2, 1, Some(1), &[])).await;
    append(&store, &lease(3, 1, Some(0), &[])).await;
    let last = append(&store, &lease(1, 2, None, &[(3, 1)])).await;

    let table = last.leases.expect("a renewal is answered with all leases");
    assert_eq!(summary(&table), [(1, 2, 2), (2, 1, 1)]);
    assert_ne!(table.now, RouteRecorded::BY_STORE);
    assert_eq!(table.leases[0].term.renewed_at, table.now);

    let mut late = Reader::new(&store);
    for reader in [&mut live, &mut late] {
        reader.follow(&store, last.revision).await;
        assert!(reader.replica.leases().eq(&table.leases));
    }
}

/// A restart ends only the incarnation that it names. Messages of that incarnation stay stale,
/// however late another writer appends them.
pub async fn late_messages_stay_out_after_a_restart(store: impl IndexWriter + IndexWatch) {
    await_newest_rules(&store).await;
    let of_old_engine = one(1, 0, 5_000, 1);
    let restart = batch(vec![Command::Restart {
        publisher: publisher(1),
        incarnation: Incarnation(1),
    }]);
    append(&store, &of_old_engine).await;
    append(&store, &restart).await;

    let late = append(&store, &of_old_engine).await;
    let new = append(&store, &one(1, 0, 6_000, 2)).await;
    assert_eq!(late.outcomes[0].applied, 0);
    assert_eq!(new.outcomes[0].applied, 1);

    let repeated = append(&store, &restart).await;
    let mut reader = Reader::new(&store);
    reader.follow(&store, repeated.revision).await;
    let status = reader.replica.status(&publisher(1)).expect("it is known");
    assert_eq!(status.cursor.incarnation, Incarnation(2));
    assert_eq!(reader.replica.held(&publisher(1)), 1);
}

/// Neither a late renewal, nor one whose list the store lacks, nor the end of a lease that was renewed
/// meanwhile has an effect.
pub async fn an_outdated_renewal_changes_nothing(store: impl IndexWriter + IndexWatch) {
    await_newest_rules(&store).await;
    append(&store, &lease(1, 5, Some(2), &[])).await;
    append(&store, &lease(1, 4, Some(3), &[])).await;
    append(&store, &lease(2, 1, None, &[(1, 5)])).await;
    let last = append(&store, &lease(3, 1, Some(1), &[(1, 4)])).await;

    let table = last.leases.expect("a renewal is answered with all leases");
    assert_eq!(summary(&table), [(1, 5, 2), (3, 1, 1)]);

    let mut reader = Reader::new(&store);
    reader.follow(&store, last.revision).await;
    assert!(reader.replica.leases().eq(&table.leases));
}
