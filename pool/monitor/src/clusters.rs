//! Several clusters: the peers of this cluster, the load that clusters report to each other, the
//! clusters that a request may go to, and loops of gateways.

mod addresses;
mod allowed;
mod load;
mod loops;
mod own_load;
mod peer;

pub use allowed::AllowedClusters;
pub use load::{ClusterLoad, ExtraLoadSignals, MeanLoad};
pub(crate) use loops::LoopEvidence;
pub use loops::{GATEWAYS_HEADER, GatewayChain, LoopError};
pub use own_load::PickerSideClusterLoad;
pub use peer::Peer;
