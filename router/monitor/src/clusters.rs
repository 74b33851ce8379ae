//! Several clusters: the peers of this cluster, the load that clusters report to each other, the
//! clusters that a request may go to, and circles of gateways.

mod addresses;
mod allowed;
mod circles;
mod load;
mod own_load;
mod peer;

pub use allowed::AllowedClusters;
pub(crate) use circles::LoopEvidence;
pub use circles::{GATEWAYS_HEADER, GatewayChain, LoopError};
pub use load::{ClusterLoad, ExtraLoadSignals, MeanLoad};
pub use own_load::PickerSideClusterLoad;
pub use peer::Peer;
