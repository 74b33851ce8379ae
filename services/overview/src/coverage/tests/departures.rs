//! The reports are those of real ingestors.

use common_server::metrics::Registry;
use indexer_ingest::{BindSettings, IngestSettings, Ingestor, ListedPool, PoolEngine, RankSockets};
use indexer_store::{EmbeddedSettings, EmbeddedStore};

use super::*;

const LISTED: &str = "127.0.0.1:1";

/// `told_ranks` are those for which the engine names a socket.
fn engine(told_ranks: &[u32]) -> PoolEngine {
    let socket = |&rank| RankSockets {
        rank,
        host: None,
        port: 1,
        replay_port: None,
        snapshot_port: None,
        topic: String::new(),
    };
    PoolEngine {
        address: LISTED.parse().unwrap(),
        nodes: Vec::new(),
        // Without a model, the ingestor does not connect.
        model: None,
        can_publish: true,
        sockets: told_ranks.iter().map(socket).collect(),
        ranks: vec![0, 1],
        run: 0,
        earlier_run_seen_at: None,
        condition: Default::default(),
    }
}

fn read(engines: &[PoolEngine]) -> Option<ListedPool> {
    Some(ListedPool {
        engines: engines.into(),
        is_in_doubt: false,
    })
}

fn unread() -> Option<ListedPool> {
    Some(ListedPool {
        is_in_doubt: true,
        ..ListedPool::default()
    })
}

/// The report of an ingestor of the cluster `c`.
async fn report_with(pool: Option<ListedPool>) -> Arc<IngestReport> {
    let settings = IngestSettings {
        cluster: "c".to_owned(),
        bind: vec![BindSettings::new("tcp://127.0.0.1:0")],
        ..IngestSettings::default()
    };
    let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
    let started = Ingestor::start(settings, store, &mut Registry::default()).await;
    let ingestor = started.unwrap();

    let monitor = ingestor.monitor();
    if let Some(pool) = pool {
        monitor.follow(pool);
        while monitor.pool().cluster.is_none() {
            tokio::task::yield_now().await;
        }
    }
    Arc::new(IngestReport::of(&monitor).await)
}

#[tokio::test]
async fn publisher_has_departed_only_if_a_read_pool_of_its_cluster_lacks_it() {
    let listed = format!("c/{LISTED}#0");
    let with_engine = || read(&[engine(&[])]);

    for (pool, publisher, expected) in [
        (read(&[]), listed.as_str(), true),
        (with_engine(), "c/10.0.0.1:8000#0", true),
        (with_engine(), &listed, false),
        (with_engine(), "c/127.0.0.1#0", false),
        (with_engine(), "other/10.0.0.1:8000#0", false),
        (unread(), &listed, false),
        (None, &listed, false),
    ] {
        let reports = [report_with(pool.clone()).await];
        let has_departed = Departures::of(&reports, None).contains(publisher);
        assert_eq!(has_departed, expected, "{publisher} with {pool:?}");
    }
}

#[tokio::test]
async fn engine_that_a_picker_has_drained_has_departed() {
    let reports = [report_with(read(&[engine(&[])])).await];
    let pool = picker(&json!({"address": LISTED, "drained": true}));

    assert!(Departures::of(&reports, Some(&pool)).contains(&format!("c/{LISTED}#0")));
}

#[tokio::test]
async fn rank_has_departed_only_if_its_engine_tells_its_ranks_without_it() {
    for (told, rank, expected) in [(&[0, 1][..], 2, true), (&[0, 1], 1, false), (&[], 2, false)] {
        let reports = [report_with(read(&[engine(told)])).await];
        let has_departed = Departures::of(&reports, None).contains(&format!("c/{LISTED}#{rank}"));
        assert_eq!(has_departed, expected, "{told:?} {rank}");
    }
}

#[derive(Default)]
struct Situation<'a> {
    index: &'a [EndpointInfo],
    reports: &'a [Arc<IngestReport>],
    pickers_pool: Option<&'a PoolListing>,
    had_events: bool,
}

impl Situation<'_> {
    fn has_outage(&self, store: Option<&str>) -> bool {
        let evidence = OutageEvidence {
            index: self.index,
            reports: self.reports,
            pool: self.pickers_pool,
            coverage: &EngineCoverage::of(self.index, self.reports, self.pickers_pool),
            departures: Departures::of(self.reports, self.pickers_pool),
            had_events: self.had_events,
        };
        evidence.has_outage(store)
    }
}

async fn has_outage(index: &[EndpointInfo], pool: Option<ListedPool>, had_events: bool) -> bool {
    let situation = Situation {
        index,
        reports: &[report_with(pool).await],
        pickers_pool: None,
        had_events,
    };
    situation.has_outage(None)
}

#[tokio::test]
async fn silent_store_has_an_outage_unless_a_read_pool_is_empty() {
    let unheard = EndpointInfo {
        unheard_ms: 1,
        ..indexed("c", LISTED)
    };
    let routed_only = EndpointInfo {
        incarnation: 0,
        ..indexed("c", LISTED)
    };

    for index in [&[unheard][..], &[routed_only], &[]] {
        assert!(has_outage(index, None, true).await, "{index:?}");
        assert!(has_outage(index, unread(), true).await, "{index:?}");
        assert!(
            has_outage(index, read(&[engine(&[])]), true).await,
            "{index:?}"
        );
        assert!(!has_outage(index, read(&[]), true).await, "{index:?}");
    }
    assert!(!has_outage(&[indexed("c", LISTED)], unread(), true).await);
}

#[tokio::test]
async fn scorer_that_starts_with_an_empty_store_has_an_outage_unless_only_pickers_have_a_pool() {
    let routed_only = EndpointInfo {
        incarnation: 0,
        ..indexed("c", LISTED)
    };

    assert!(has_outage(&[], unread(), false).await);
    assert!(has_outage(&[], None, false).await);
    assert!(!has_outage(&[routed_only], unread(), false).await);

    let routing_by_estimates = Situation {
        reports: &[report_with(None).await],
        pickers_pool: Some(&picker(&json!({}))),
        ..Situation::default()
    };
    assert!(!routing_by_estimates.has_outage(None));
}

#[tokio::test]
async fn idle_engine_at_an_ingestor_without_a_pool_excuses_only_a_single_store() {
    let mut report = Arc::into_inner(report_with(None).await).unwrap();
    report.silent_hosts.push("10.0.0.1".parse().unwrap());
    let situation = Situation {
        reports: &[Arc::new(report)],
        had_events: true,
        ..Situation::default()
    };

    assert!(!situation.has_outage(None));
    assert!(situation.has_outage(Some("other")));
}
