//! A network that hands gRPC calls to the nodes' services, and delays, loses or blocks them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use rand::RngExt;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;

use super::disk::MountedVolume;
use super::host::world;

/// The time after which keep-alives end a call over a dead link.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Network {
    /// The last process that listened at each address.
    pub(super) listeners: BTreeMap<String, (Arc<MountedVolume>, Routes)>,
    /// Pairs of machines. Nothing gets from the first to the second.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// The share of messages that are lost. As many again are late, so that others overtake them.
    pub(super) loss: f64,
    /// Is added to the time of every message.
    pub(super) latency: Duration,
    /// By machine, a token of which each unanswered append to it holds a clone.
    open_appends: BTreeMap<usize, Arc<()>>,
}

impl Network {
    pub(super) fn open_appends(&self, machine: usize) -> usize {
        let token = self.open_appends.get(&machine);
        token.map_or(0, |token| Arc::strong_count(token) - 1)
    }
}

/// Cuts each direction of each link between `machines` machines with the probability `share`.
pub(super) fn cut_links(
    machines: usize,
    share: f64,
    random: &mut impl RngExt,
) -> BTreeSet<(usize, usize)> {
    let links = (0..machines).flat_map(|from| (0..machines).map(move |to| (from, to)));
    links
        .filter(|(from, to)| from != to && random.random_bool(share))
        .collect()
}

/// A client's connection to an address.
#[derive(Debug, Clone)]
pub(crate) struct Channel {
    /// `None` for an operator, whom no partition keeps from a node.
    pub(super) caller: Option<Arc<MountedVolume>>,
    pub(super) address: String,
}

type Reply = Result<http::Response<Body>, Status>;

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Reply>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = tokio::spawn(self.clone().deliver(request));
        // When a caller gives up, its call is cancelled at the receiver, or arrives all the same.
        if world().chance(0.5) {
            let call = AbortOnDropHandle::new(call);
            return Box::pin(async { call.await.unwrap_or_else(|_| Err(reset())) });
        }
        Box::pin(async { call.await.unwrap_or_else(|_| Err(reset())) })
    }
}

impl Channel {
    async fn deliver(self, request: http::Request<Body>) -> Reply {
        let listener = world().network.lock().listeners.get(&self.address).cloned();
        let caller = self.caller.as_deref();
        let alive = caller.is_none_or(|caller| !caller.dead.is_cancelled());
        let listener = if alive { listener } else { None };
        let Some((receiver, mut routes)) = listener else {
            sleep(world().millis(1..=3)).await;
            return Err(reset());
        };

        let machines = caller.map(|caller| (caller.machine, receiver.machine));
        let is_append = request.uri().path().ends_with("/AppendEntries");
        let _open = is_append.then(|| {
            let world = world();
            let mut network = world.network.lock();
            Arc::clone(network.open_appends.entry(receiver.machine).or_default())
        });

        travel(machines).await?;
        if request.uri().path().ends_with("/InstallSnapshot") {
            world().count("snapshot sent");
        }

        let answer = receiver.dead.run_until_cancelled(routes.call(request));
        let Ok(answer) = answer.await.ok_or_else(reset)?;
        if receiver.dead.is_cancelled() {
            return Err(reset());
        }

        travel(machines.map(|(caller, receiver)| (receiver, caller))).await?;
        Ok(answer)
    }
}

/// One message's way between two machines.
async fn travel(machines: Option<(usize, usize)>) -> Result<(), Status> {
    let world = world();
    let (cut, loss, latency) = {
        let network = world.network.lock();
        let cut = machines.is_some_and(|pair| network.cuts.contains(&pair));
        (cut, network.loss, network.latency)
    };
    if cut {
        sleep(KEEP_ALIVE).await;
        return Err(reset());
    }

    let late = world.chance(loss);
    sleep(latency + world.millis(if late { 50..=2000 } else { 1..=4 })).await;
    if world.chance(loss) {
        return Err(reset());
    }
    Ok(())
}

fn reset() -> Status {
    Status::unavailable("connection refused or reset")
}
