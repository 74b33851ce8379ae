//! The simulated machine of a node, in place of `crate::host` and `crate::runtime`, and the world
//! that all machines share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Once};
use std::time::Duration;

use common_server::tls::TlsClient;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use super::Counts;
use super::disk::MountedVolume;
pub(crate) use super::network::Channel;
use super::network::Network;
pub(crate) use super::runtime::RaftRuntime;
use crate::disk::{DiskSettings, NodeDisk, OpenError};
use crate::settings::RaftSettings;

/// Runs the work after a random delay, which stands for the time that it takes.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let world = world();
    let stalls = world.chance(*world.stalls.lock());
    let delay = world.millis(if stalls { 20..=1500 } else { 0..=3 });
    tokio::spawn(async move {
        sleep(delay).await;
        work.await
    })
}

pub(crate) fn random() -> u64 {
    // Other unit tests run outside a simulation.
    let world = WORLD.with_borrow(Clone::clone);
    world.map_or_else(rand::random, |world| world.draw(0..=u64::MAX))
}

pub(crate) fn connect(
    endpoint: Endpoint,
    _: Option<&TlsClient>,
    caller: Option<&RaftSettings>,
) -> Channel {
    let address = endpoint.uri().authority().expect("host:port");
    Channel {
        caller: caller.map(|caller| world().mount(caller)),
        address: address.to_string(),
    }
}

pub(crate) fn open_disk(
    node: &RaftSettings,
    settings: DiskSettings,
) -> Result<NodeDisk, OpenError> {
    NodeDisk::on(world().mount(node), &settings, node.node_id)
}

thread_local! {
    static WORLD: RefCell<Option<Arc<SimulatedEnvironment>>> = const { RefCell::new(None) };
}

pub(super) fn world() -> Arc<SimulatedEnvironment> {
    WORLD.with_borrow(Clone::clone).expect("a simulation runs")
}

pub(super) struct SimulatedEnvironment {
    began: Instant,
    random: Mutex<SmallRng>,
    pub(super) network: Mutex<Network>,
    /// The share of blocking work that takes long.
    pub(super) stalls: Mutex<f64>,
    /// The time of an fsync, by machine. Other machines take none.
    pub(super) fsyncs: Mutex<BTreeMap<usize, Duration>>,
    /// The disk of every process ever started, by the path in its settings.
    mounts: Mutex<BTreeMap<String, Arc<MountedVolume>>>,
    /// The first panic of any task.
    pub(super) panic: Mutex<Option<String>>,
    counts: Mutex<Counts>,
    trace: Mutex<Vec<String>>,
}

impl SimulatedEnvironment {
    /// Makes this thread a simulation's, until [`leave`](Self::leave).
    pub(super) fn enter(seed: u64) -> Arc<Self> {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let print = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                if let Some(world) = WORLD.with_borrow(Clone::clone) {
                    world.panic.lock().get_or_insert_with(|| panic.to_string());
                }
                print(panic);
            }));
        });

        let world = Arc::new(Self {
            began: Instant::now(),
            random: Mutex::new(SmallRng::seed_from_u64(!seed)),
            network: Mutex::default(),
            stalls: Mutex::default(),
            fsyncs: Mutex::default(),
            mounts: Mutex::default(),
            panic: Mutex::default(),
            counts: Mutex::default(),
            trace: Mutex::default(),
        });
        WORLD.set(Some(Arc::clone(&world)));
        world
    }

    pub(super) fn leave(&self) -> (Counts, Vec<String>) {
        WORLD.set(None);
        (self.counts.lock().clone(), self.trace.lock().clone())
    }

    /// Returns the path at which a process finds this disk.
    pub(super) fn add_mount(&self, mount: Arc<MountedVolume>) -> String {
        let mut mounts = self.mounts.lock();
        let path = format!("mount-{}", mounts.len());
        mounts.insert(path.clone(), mount);
        path
    }

    fn mount(&self, process: &RaftSettings) -> Arc<MountedVolume> {
        Arc::clone(&self.mounts.lock()[&*process.data.to_string_lossy()])
    }

    pub(super) fn draw(&self, range: RangeInclusive<u64>) -> u64 {
        self.random.lock().random_range(range)
    }

    pub(super) fn millis(&self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.draw(range))
    }

    pub(super) fn chance(&self, share: f64) -> bool {
        self.random.lock().random_bool(share)
    }

    pub(super) fn count(&self, kind: &'static str) {
        *self.counts.lock().entry(kind).or_default() += 1;
    }

    /// Counts an event, and adds it to the trace.
    pub(super) fn record(&self, kind: &'static str, details: impl fmt::Display) {
        self.count(kind);
        tracing::info!("{kind}: {details}");
        let line = format!("{:>8.3} {kind}: {details}", self.seconds());
        self.trace.lock().push(line);
    }

    fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }
}

/// Simulated time in the logs.
pub(super) struct SimulatedLogTimestamps;

impl FormatTime for SimulatedLogTimestamps {
    fn format_time(&self, to: &mut Writer<'_>) -> fmt::Result {
        let world = WORLD.with_borrow(Clone::clone);
        write!(to, "{:>8.3}", world.map_or(0.0, |world| world.seconds()))
    }
}
