//! Plays one scenario in virtual time: traffic under faults, healing, and traffic again.

use std::sync::Arc;

use futures::future::join_all;
use tokio::task::JoinSet;

use crate::client::ClientRequest;
use crate::cluster::{Gateways, Port};
use crate::faults::POLLED_WITHIN;
use crate::fleet::HOME;
use crate::network::Network;
use crate::scenario::Scenario;
use crate::trace::Trace;
use crate::world::World;

const REQUESTS_AFTER_HEALING: usize = 6;

/// The traces of the scenario's requests, and then of those that were sent after healing.
#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(crate) async fn run(scenario: &Scenario) -> Vec<Trace> {
    let world = Arc::new(World::new(scenario.clone()));
    let folder = tempfile::tempdir().unwrap();

    // No task runs before the first await, so the network is there for the first poll.
    let start = |cluster| Gateways::start(scenario, cluster, folder.path());
    let clusters = Vec::from_iter((0..scenario.fleet.clusters.len()).map(start));
    let home = clusters[HOME].usual.clone();
    Network::install(&world, clusters);

    let requests = scenario.requests.iter().copied();
    let faults = scenario.faults.iter().map(|fault| world.inject(*fault));
    tokio::join!(send_all(requests.clone(), &world, &home), join_all(faults));
    world.heal_all();

    let after_healing = requests
        .take(REQUESTS_AFTER_HEALING)
        .map(|request| ClientRequest {
            number: scenario.requests.len() + request.number,
            sent_at: world.now() + POLLED_WITHIN,
            ..request
        });
    send_all(after_healing, &world, &home).await;

    let traces = std::mem::take(&mut *world.traces.lock());
    traces.into_values().collect()
}

async fn send_all(requests: impl Iterator<Item = ClientRequest>, world: &Arc<World>, home: &Port) {
    let mut clients = JoinSet::new();
    for request in requests {
        let world = Arc::clone(world);
        let home = home.clone();
        clients.spawn(async move { request.send(&world, &home).await });
    }
    clients.join_all().await;
}
