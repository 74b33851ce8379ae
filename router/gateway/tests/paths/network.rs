//! The in-memory network: connections to stand-ins, and the links to peers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use loadtest_scripted_engine::wire;
use tokio::io::{AsyncWriteExt, DuplexStream};

use crate::client::ClientRequest;
use crate::cluster::Gateways;
use crate::engine::StandIn;
use crate::faults::{FaultKind, Part};
use crate::fleet::link_address;
use crate::trace::Crossing;
use crate::world::World;

pub(crate) struct Network {
    world: Arc<World>,
    engines: Vec<Arc<StandIn>>,
    clusters: Vec<Gateways>,
}

impl Network {
    /// Takes all connections that this thread opens.
    pub(crate) fn install(world: &Arc<World>, clusters: Vec<Gateways>) {
        let engines = world
            .scenario
            .fleet
            .engines
            .iter()
            .map(|spec| Arc::new(StandIn::new(*spec, Arc::clone(world))));
        let network = Arc::new(Self {
            world: Arc::clone(world),
            engines: engines.collect(),
            clusters,
        });
        common_engine::connect_in_memory(move |address| {
            Box::pin(Arc::clone(&network).connect(address))
        });
    }

    async fn connect(self: Arc<Self>, address: SocketAddr) -> io::Result<DuplexStream> {
        let (near, far) = wire::pipe();

        // An engine listens at every port, which includes that of its P2P tier.
        let engine = self
            .engines
            .iter()
            .find(|engine| engine.spec.address().ip() == address.ip());
        if let Some(engine) = engine {
            self.handshake(engine.part()).await?;
            tokio::spawn(Arc::clone(engine).serve(far));
        } else {
            let (cluster, link) = self.link_at(address).expect("an address of the fleet");
            self.handshake(Part::Link(cluster, link)).await?;
            tokio::spawn(self.serve_link(cluster, link, far));
        }
        Ok(near)
    }

    fn link_at(&self, address: SocketAddr) -> Option<(usize, usize)> {
        let clusters = self.world.scenario.fleet.clusters.iter().enumerate();
        clusters
            .flat_map(|(cluster, spec)| (0..spec.links).map(move |link| (cluster, link)))
            .find(|(cluster, link)| link_address(*cluster, *link) == address)
    }

    async fn handshake(&self, part: Part) -> io::Result<()> {
        let world = &self.world;
        world
            .until(|| !world.has(part, FaultKind::SilentLink))
            .await;
        if world.has(part, FaultKind::Dead) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(())
    }

    /// A change of the peer's settings closes the connection, as a restart does.
    async fn serve_link(self: Arc<Self>, cluster: usize, link: usize, home: DuplexStream) {
        let world = &self.world;
        let part = Part::Link(cluster, link);
        let Gateways {
            usual,
            misconfigured,
        } = &self.clusters[cluster];
        let replacement = || {
            misconfigured
                .iter()
                .position(|(kind, _)| world.has(part, *kind))
        };

        let at_start = replacement();
        let port = at_start.map_or(usual, |position| &misconfigured[position].1);
        tokio::select! {
            biased;
            () = world.until(|| world.has(part, FaultKind::Dead) || replacement() != at_start) => {}
            _ = relay(world, cluster, link, home, port.connect()) => {}
        }
    }
}

/// Passes bytes in both directions, and traces the requests among them. A request that is given up
/// during a silence is never delivered.
async fn relay(
    world: &World,
    cluster: usize,
    link: usize,
    mut home: DuplexStream,
    mut peer: DuplexStream,
) -> Option<()> {
    let part = Part::Link(cluster, link);
    let mut unanswered = None;

    loop {
        let (message, is_request) = tokio::select! {
            biased;
            message = wire::read(&mut home) => (message?, true),
            message = wire::read(&mut peer) => (message?, false),
        };

        if let Some(number) = ClientRequest::number_in(&message) {
            world.log(number, format!("{part:?} is asked"));
            let crossings = &mut world.trace(number).crossings;
            unanswered = Some((number, crossings.len()));
            crossings.push(Crossing {
                cluster,
                link,
                is_answered: false,
            });
            if world.has(part, FaultKind::CutsConnections) {
                return None;
            }
        }

        tokio::select! {
            biased;
            () = world.until(|| !world.is_silent(part)) => {}
            _ = wire::read(&mut home) => return None,
        }

        if let Some(status) = wire::status_of(&message)
            && let Some((number, crossing)) = unanswered.take()
        {
            world.log(number, format!("{part:?} answers {status}"));
            world.trace(number).crossings[crossing].is_answered = true;
        }
        let receiver = if is_request { &mut peer } else { &mut home };
        receiver.write_all(message.as_bytes()).await.ok()?;
    }
}
