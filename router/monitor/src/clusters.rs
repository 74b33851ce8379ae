//! Several clusters: the peers of this cluster, the load that clusters report to each other, and the
//! clusters that a request may go to.

mod allowed;
mod load;
mod peer;

pub use allowed::AllowedClusters;
pub use load::{ClusterLoad, MeanLoad};
pub use peer::Peer;
