//! A real Envoy, endpoint pickers and simulated engines: the acceptance suite.
//!
//! ```text
//!  Client ──▶ Envoy ──▶ EchoEngine | simulated engines
//!              ⇅ ext_proc            │ events
//!           kvatlas epp ──Score──▶ kvatlas standalone
//! ```
//! Everything under test is a process of its own. The short suite is in `tests`, the long one in
//! `command`.

mod client;
mod clusters;
pub(crate) mod command;
mod deployment;
mod echo;
mod envoy;
mod index;
mod manifests;
mod programs;
mod stack;
mod steady;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use client::full;
pub use client::{
    Body, Client, CompleteResponse, Failure, RequestBodySender, get, post, post_bytes, with_header,
};
pub use clusters::{Cluster, Clusters};
pub(crate) use deployment::start_gateway;
pub use deployment::{EnvoyWithPicker, GatewaySetup};
pub(crate) use echo::serve;
pub use echo::{EchoEngine, RequestAtEngine};
pub use envoy::{Envoy, EnvoyClusterKind};
pub use index::{Fleet, start_index};
pub(crate) use index::{TOKENIZER, caught_up, start_discoverable_engines, start_engines};
pub use manifests::{InferenceModelManifest, Manifests, PickingMode};
pub use programs::Programs;
pub use stack::{FrontEnd, InjectedOutage, Stack};
pub use steady::{MakeRequest, ObservedResponse, SteadyLoad};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
