//! Several pools have one monitor.

use std::sync::Arc;

use pool_discovery::{
    Discovery, PoolControl, PoolEndpoint, PoolView, SystemResolver, follow_several,
};
use tokio::sync::{mpsc, watch};

use crate::{Engines, MonitorSettings};

fn pool(name: &str, hosts: &[u8]) -> PoolView {
    let endpoint = |host: &u8| PoolEndpoint::new(host.to_string(), ([10, 0, 0, *host], 80).into());
    PoolView {
        pool: name.to_owned(),
        synced: !hosts.is_empty(),
        endpoints: hosts.iter().map(endpoint).map(Arc::new).collect(),
        ..PoolView::default()
    }
}

/// The view of pools that cannot change, and of one more engine that an operator has added.
async fn joined(views: [PoolView; 3]) -> (Discovery, PoolControl) {
    let pools = views.map(|view| (Discovery::fixed(view), mpsc::channel(1).1));
    let (all, _) = follow_several(pools.into());
    let named = vec!["10.0.0.9:80=9".parse().unwrap()];
    PoolControl::start(all, named, Arc::new(SystemResolver)).await
}

#[tokio::test(start_paused = true)]
async fn pools_share_engines_and_added_ones_belong_to_the_first() {
    let (all, _) = joined([pool("a", &[1, 2]), pool("b", &[2, 3]), pool("c", &[])]).await;
    let (sender, views) = watch::channel(Arc::clone(&all.views().borrow()));
    let engines = Engines::new(MonitorSettings::default(), views).unwrap();
    let members = || {
        [0, 1, 2].map(|index| {
            let snapshot = engines.of_pool(Some(index));
            let names = snapshot.engines.iter().map(|engine| &*engine.endpoint.name);
            format!("{}:{}", snapshot.view.pool, names.collect::<String>())
        })
    };
    assert_eq!(members(), ["a:129", "b:23", "c:"]);
    assert_eq!(engines.current().engines.len(), 4);
    assert!(!engines.current().view.synced);

    let (all, control) = joined([pool("a", &[1, 2]), pool("b", &[2, 3]), pool("c", &[4])]).await;
    control.drain("10.0.0.2:80").unwrap();
    sender.send_replace(Arc::clone(&all.views().borrow()));
    assert_eq!(members(), ["a:19", "b:3", "c:4"]);
}

#[tokio::test(start_paused = true)]
async fn a_terminating_pod_is_drained_in_its_own_pool_and_leaves_its_address_to_a_new_pod() {
    let terminating = |endpoint: Arc<PoolEndpoint>| {
        Arc::new(PoolEndpoint {
            is_terminating: true,
            ..Arc::unwrap_or_clone(endpoint)
        })
    };
    let pods = pool("", &[3, 4]).endpoints;
    let with_terminating = PoolView {
        drained: pods.into_iter().map(terminating).collect(),
        ..pool("b", &[2])
    };
    let (all, control) = joined([pool("a", &[1]), with_terminating, pool("c", &[4])]).await;
    let engines = Engines::new(MonitorSettings::default(), all.views()).unwrap();

    let members = [0, 1, 2].map(|index| {
        let snapshot = engines.of_pool(Some(index));
        [&snapshot.engines, &snapshot.drained].map(|engines| {
            let names = engines.iter().map(|engine| &*engine.endpoint.name);
            names.collect::<String>()
        })
    });
    assert_eq!(members, [["19", ""], ["2", "3"], ["4", ""]]);

    let added = control.add("10.0.0.3:80").await.unwrap();
    assert!(added[0].drained && added[0].endpoint.is_terminating);

    control.drain("10.0.0.4:80").unwrap();
    let drained = [1, 2].map(|index| engines.of_pool(Some(index)).drained.len());
    assert_eq!(
        drained,
        [1, 1],
        "the new pod is drained only in its own pool"
    );
}
