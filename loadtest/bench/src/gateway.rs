//! A real Envoy, endpoint pickers and simulated engines: the acceptance suite.
//!
//! ```text
//!  Client ──▶ Envoy ──▶ EchoEngine | simulated engines
//!              ⇅ ext_proc            │ events
//!           kvatlas epp ──Score──▶ kvatlas standalone
//! ```
//! Everything under test is a process of its own. The short suite is in `tests/`, the long one in
//! `command`.

mod client;
mod clusters;
pub(crate) mod command;
mod deployment;
mod echo;
mod envoy;
mod index;
mod manifests;
mod pick_in_turn;
mod picker;
mod programs;
mod stack;
mod steady;
mod telemetry;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::Instant;

pub use client::{Answer, Body, Client, Failure, Feeder, get, post, post_bytes, with_header};
pub use clusters::{Cluster, Clusters};
pub(crate) use deployment::GatewayProcess;
pub use deployment::{Gateway, GatewaySetup};
pub use echo::{EchoEngine, Seen};
pub use envoy::{Envoy, Pool};
pub use index::{Fleet, Index};
pub(crate) use index::{TOKENIZER, start_discoverable_engines, start_engines};
pub use manifests::{Manifests, Mode, Model};
pub(crate) use pick_in_turn::{PickInTurnArgs, pick_in_turn};
pub use picker::Picker;
pub use programs::Programs;
pub use stack::{FrontEnd, Outage, Stack};
pub use steady::{MakeRequest, Observed, Steady};
pub use telemetry::{Log, Metrics};

/// How long anything may take before it counts as a hang.
pub const LIMIT: Duration = Duration::from_secs(90);

/// Polls `check` until it returns a value, at most for [`LIMIT`].
pub async fn eventually<T>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + LIMIT;
    loop {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        ensure!(Instant::now() <= deadline, "{what}: not within {LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
