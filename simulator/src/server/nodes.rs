//! An engine on two nodes. The leader computes for all ranks, but the sockets of its last ranks are open
//! only at the worker, which forwards their connections to the leader.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, bail};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::{SimConfig, port_above};
use crate::publisher::EventsEndpoint;

/// The leader has the sockets of the worker's ranks so many ports higher.
const HIDDEN_PORT_OFFSET: u16 = 1000;

impl SimConfig {
    /// Where the leader binds a rank's socket. `first` is that of rank 0.
    pub(super) fn bound_socket(&self, first: SocketAddr, rank: u16) -> Result<SocketAddr> {
        let socket = port_above(first, rank)?;
        if rank < self.leader_ranks() {
            return Ok(socket);
        }
        port_above(socket, HIDDEN_PORT_OFFSET)
    }

    /// What the engine says of a socket that it has `bound`. Like vLLM, it does not name the worker.
    pub(super) fn named_socket(&self, bound: SocketAddr, rank: usize) -> SocketAddr {
        if rank < self.leader_ranks().into() {
            return bound;
        }
        (Ipv4Addr::UNSPECIFIED, bound.port() - HIDDEN_PORT_OFFSET).into()
    }

    fn leader_ranks(&self) -> u16 {
        self.ranks.saturating_sub(self.worker_ranks)
    }
}

/// Runs the worker of the engine on the host `leader`, until the returned tasks are dropped. Both nodes
/// need the same ranks and fixed ports.
pub async fn start_worker(config: &SimConfig, leader: &str) -> Result<JoinSet<()>> {
    let Some(EventsEndpoint::Bind(events)) = config.events else {
        bail!("a worker needs an events endpoint that binds");
    };

    let mut tasks = JoinSet::new();
    for first in config.replay.into_iter().chain([events]) {
        for rank in config.leader_ranks()..config.ranks {
            let own = port_above(first, rank)?;
            let listener = TcpListener::bind(own).await.context(own)?;
            let target = (leader.to_owned(), config.bound_socket(first, rank)?.port());
            tasks.spawn(forward(listener, target));
        }
    }
    Ok(tasks)
}

async fn forward(listener: TcpListener, target: (String, u16)) {
    let mut connections = JoinSet::new();
    while let Ok((mut subscriber, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}

        let target = target.clone();
        connections.spawn(async move {
            let mut leader = TcpStream::connect(target).await?;
            copy_bidirectional(&mut subscriber, &mut leader).await
        });
    }
}
