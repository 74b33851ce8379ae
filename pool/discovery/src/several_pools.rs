//! Several pools as one source. Their engines have one monitor, and each pool keeps its own rules.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::departures::{Departure, QUEUE_CAPACITY};
use crate::source::{Discovery, PoolViewSender, SourceStatus};
use crate::view::PoolView;

/// How long a pool that cannot be read keeps the others from being served.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The view has the endpoints of all `pools`, the name and rules of the first, and each pool's own
/// view in [`PoolView::pools`]. One pool is returned as it is, and there must be one.
#[must_use]
pub fn follow_several(
    mut pools: Vec<(Discovery, mpsc::Receiver<Departure>)>,
) -> (Discovery, mpsc::Receiver<Departure>) {
    if pools.len() == 1 {
        return pools.remove(0);
    }
    let (mut sources, departures_by_pool): (Vec<_>, Vec<_>) = pools.into_iter().unzip();

    let publisher = PoolViewSender::new(PoolView::default());
    publish(&publisher, &mut sources, false);
    let mut discovery = publisher.discovery();
    discovery.tasks.spawn(follow_sources(publisher, sources));

    let (queue, departures) = mpsc::channel(QUEUE_CAPACITY);
    for of_pool in departures_by_pool {
        discovery.tasks.spawn(forward(of_pool, queue.clone()));
    }
    (discovery, departures)
}

async fn forward(mut departures: mpsc::Receiver<Departure>, queue: mpsc::Sender<Departure>) {
    while let Some(departure) = departures.recv().await {
        if queue.send(departure).await.is_err() {
            return;
        }
    }
}

async fn follow_sources(publisher: PoolViewSender, mut sources: Vec<Discovery>) {
    let mut sync_timeout = pin!(sleep(SYNC_TIMEOUT));
    let mut has_waited = false;
    loop {
        let changes = sources.iter_mut().map(|source| Box::pin(changed(source)));
        tokio::select! {
            _ = select_all(changes) => {}
            () = &mut sync_timeout, if !has_waited => has_waited = true,
        }
        publish(&publisher, &mut sources, has_waited);
    }
}

/// Never completes for a source that has stopped.
async fn changed(source: &mut Discovery) {
    tokio::select! {
        Ok(()) = source.views.changed() => {}
        Ok(()) = source.status.changed() => {}
        else => std::future::pending().await,
    }
}

fn publish(publisher: &PoolViewSender, sources: &mut [Discovery], has_waited: bool) {
    let mut pools = Vec::new();
    let mut all = SourceStatus::default();
    for source in sources {
        pools.push(Arc::clone(&source.views.borrow_and_update()));
        let status = source.status.borrow_and_update();
        all.stale = all.stale.or_else(|| status.stale.clone());
        all.last_error = all.last_error.or_else(|| status.last_error.clone());
        all.errors.extend_from_slice(&status.errors);
        all.applied += status.applied;
        all.refused += status.refused;
    }
    let synced = pools.iter().filter(|pool| pool.synced).count();
    all.synced = synced == pools.len() || (has_waited && synced > 0);

    // An endpoint that is in several pools is listed once.
    let endpoints: BTreeMap<_, _> = pools
        .iter()
        .flat_map(|pool| pool.all_endpoints())
        .map(|endpoint| (endpoint.address, Arc::clone(endpoint)))
        .collect();
    let drained = pools.iter().flat_map(|pool| pool.drained.clone()).collect();
    let unready = pools.iter().flat_map(|pool| pool.unready.clone()).collect();
    let first = PoolView::clone(&pools[0]);
    let view = PoolView {
        synced: all.synced,
        drained,
        unready,
        pools,
        ..first
    };

    publisher.view(view.with_endpoints(endpoints.into_values()));
    publisher.status(|status| *status = all);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PoolControl, PoolEndpoint, SystemResolver};

    fn pool(name: &str, hosts: &[u8]) -> PoolView {
        let endpoint =
            |host: &u8| PoolEndpoint::new(host.to_string(), ([10, 0, 0, *host], 80).into());
        PoolView {
            pool: name.to_owned(),
            synced: !hosts.is_empty(),
            endpoints: hosts.iter().map(endpoint).map(Arc::new).collect(),
            ..PoolView::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pools_share_engines_and_one_that_is_missing_only_delays_the_others() {
        let views = [pool("a", &[1, 2]), pool("b", &[2, 3]), pool("c", &[])];
        let sources = views.map(PoolViewSender::new);
        let (leaves, left) = mpsc::channel(1);
        let departed = [mpsc::channel(1).1, left, mpsc::channel(1).1];
        let pools = sources.iter().map(PoolViewSender::discovery).zip(departed);
        let (all, mut departures) = follow_several(pools.collect());
        let named = vec!["10.0.0.9:80=9".parse().unwrap()];
        let (all, control) = PoolControl::start(all, named, Arc::new(SystemResolver)).await;
        let views = all.views();
        let members = || {
            [0, 1, 2].map(|index| {
                let view = Arc::clone(&views.borrow().pools[index]);
                let names = view.endpoints.iter().map(|endpoint| endpoint.name.as_str());
                format!("{}:{}", view.pool, names.collect::<String>())
            })
        };
        // The monitor gives each pool its added and drained endpoints, and tests that.
        assert_eq!(members(), ["a:12", "b:23", "c:"]);
        assert_eq!(views.borrow().endpoints.len(), 4);
        assert!(!views.borrow().synced);
        all.views().wait_for(|view| view.synced).await.unwrap();

        sources[2].view(pool("c", &[4]));
        control.drain("10.0.0.2:80").unwrap();
        let has_changed = |view: &Arc<PoolView>| view.pools[2].synced;
        all.views().wait_for(has_changed).await.unwrap();
        assert_eq!(members(), ["a:12", "b:23", "c:4"]);
        let view = Arc::clone(&views.borrow());
        let names = view.endpoints.iter().map(|endpoint| endpoint.name.as_str());
        assert_eq!(names.collect::<String>(), "1349");

        let departure = Departure {
            name: "3".to_owned(),
            address: ([10, 0, 0, 3], 80).into(),
        };
        leaves.send(departure.clone()).await.unwrap();
        assert_eq!(departures.recv().await, Some(departure));
    }
}
