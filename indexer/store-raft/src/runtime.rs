//! A node's threads and random numbers. The clock is Tokio's.
//!
//! The crate's unit tests replace this module by `simulation::host`. A node must get threads and
//! random numbers only from here, or simulations are not deterministic.

pub(crate) use openraft_rt_tokio::TokioRuntime as RaftRuntime;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Runs work that blocks, on a thread of its own. The work may await channels.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking(|| Handle::current().block_on(work))
}

pub(crate) fn random() -> u64 {
    rand::random()
}
