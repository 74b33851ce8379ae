//! Discovers a pool's endpoints and routing rules.
//!
//! ```text
//!  files ───────┐
//!               ├─ manifest ─▶ Discovery ─▶ several_pools ─▶ control ─▶ PoolView
//!  kubernetes ──┘                                              ▲
//!                                       operators, lists, announced engines, peers
//! ```
//! Each stage takes a [`Discovery`] and gives another. The first stages also report a [`Departure`]
//! when an endpoint is gone for good.

mod announced;
mod control;
mod departures;
mod endpoint;
mod files;
mod kubernetes;
mod manifest;
mod peer;
mod rewrites;
mod several_pools;
mod source;
mod view;

pub use announced::{AnnouncedEngines, ConnectedEventPublisher, RefusedAnnouncement};
pub use control::{
    DrainObservation, DrainTarget, DrainedEnginePresence, ENDPOINTS_MAX, EndpointLists, ListError,
    ListedBy, ListedEndpoint, PoolControl, PoolControlError, UnknownCandidatePolicy,
};
pub use departures::Departure;
pub use endpoint::{EndpointError, PoolEndpoint, Resolver, SystemResolver, UnresolvedEndpoint};
pub use files::{FileSettings, follow_files};
pub use kubernetes::{
    AccessError, DeletionCost, DeletionCosts, KubernetesSettings, TokenReviewer, fill_secret,
    follow_kubernetes, watched_resources,
};
pub use manifest::{
    ManifestError, ManifestErrors, ManifestOrigin, PickerConfig, PickerConfigError, PoolGroup,
};
pub use peer::{HOP_HEADER, KEYS_PATH, LOAD_PATH, PeerSettings, is_region, peer_client};
pub use rewrites::Rewrites;
pub use several_pools::follow_several;
pub use source::{Discovery, SourceError, SourceStatus};
pub use view::{
    Criticality, DeclaredBlockHashing, EstimatedRoutingParameters, ModelRoutingRule, PoolView,
    Strategy, TargetModel, UniqueEndpointKey,
};
