//! Loads and checks the program's configuration, and derives from it the settings of the other crates.

mod access;
mod config;
mod models;
mod notes;
mod paths;
mod reload;
mod role;
mod store;
mod variables;
mod warnings;
mod wiring;

pub use access::AccessSection;
pub use config::{Config, ConfigArgs, load};
pub use models::{EngineSection, HubSection, ModelSection};
pub use reload::ConfigFile;
pub use role::Role;
pub use store::StoreSection;
pub use variables::check_variables;
pub use wiring::policy_model::{PolicyConflict, add_policy_model, follow_policy_model};
pub use wiring::pools::{configured_endpoints, kubernetes_pools, manifest_pools, pool_strategy};
pub use wiring::stores::{
    raft_settings, redis_settings, remote_settings, state_settings, store_client_tls,
    store_server_tls,
};
pub use wiring::{embedded_settings, ingest_settings, library_settings, models_settings};
