//! The roles: what one process runs, alone or with others. These modules bind ports, connect the
//! crates to each other, and start and stop their tasks.
//!
//! ```text
//!  kvatlas ingestor   = ingestor + a store's writer
//!  kvatlas scorer     = scorer   + one or several stores' watches
//!  kvatlas store      = one node of the replicated store
//!  kvatlas epp        = picker   + Envoy's external processing
//!  kvatlas gateway    = picker   + the proxy in front of engines
//!  kvatlas standalone = ingestor + scorer + an embedded store
//! ```

pub(crate) mod epp;
mod freed_memory;
pub(crate) mod gateway;
pub(crate) mod ingestor;
mod no_picker;
mod open_files;
mod open_store;
mod overview;
mod picker;
mod pool;
mod process;
pub(crate) mod scorer;
pub(crate) mod standalone;
pub(crate) mod store;
mod warm_up;

use anyhow::Result;
pub(crate) use process::{Process, ReloadedConfigReceiver, run, tune_system};
use services_config::Config;

/// Without configured scorers, a gateway's process also runs a scorer, a store and an ingestor.
pub(crate) async fn start_gateway(config: &Config, process: &mut Process) -> Result<()> {
    if config.epp.scorers.is_empty() {
        standalone::start_gateway(config, process).await
    } else {
        gateway::start(config, process).await
    }
}
