//! The machines of a run, and a supervisor that restarts their processes.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::with_causes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::Violation;
use super::checks::Checks;
use super::disk::{DISK_ERROR, MountedVolume, PendingDiskFault, Volume};
use super::host::world;
use super::operator::Operator;
use super::writer::{Writer, write};
use crate::rpc::client::other_directory;
use crate::settings::RaftSettings;
use crate::store::RaftStore;
use crate::types::{DirectoryId, NodeId, StoredMembership};

/// The interval of the supervisor and of the checks.
const TICK: Duration = Duration::from_millis(250);

pub(super) type Members = StoredMembership;

pub(super) struct Fleet {
    /// Draws the schedule.
    pub(super) random: SmallRng,
    /// Never shrinks, so that an index names a machine.
    pub(super) machines: Vec<Machine>,
    /// Whether nodes have `peers`. Without, the operator replaces nodes by commands.
    pub(super) with_peers: bool,
    pub(super) operator: Operator,
    pub(super) writer: Arc<Mutex<Writer>>,
    pub(super) checks: Checks,
    /// What all nodes have in common.
    pub(super) settings: RaftSettings,
    addresses_used: u64,
}

pub(super) struct Machine {
    pub(super) id: NodeId,
    pub(super) address: String,
    pub(super) volume: Arc<Mutex<Volume>>,
    /// `None` until a process has opened the volume.
    pub(super) directory: Option<DirectoryId>,
    pub(super) process: Option<Process>,
    /// `None` keeps a machine without a process down.
    pub(super) starts_at: Option<Instant>,
    /// The trap of the next process.
    pub(super) trap: Option<PendingDiskFault>,
    /// Whether the machine was given up, and another one has its node id.
    pub(super) abandoned: bool,
}

impl Machine {
    /// Gives a machine without a process an empty disk.
    pub(super) fn empty(&mut self) {
        self.volume = Arc::default();
        self.directory = None;
    }
}

pub(super) struct Process {
    pub(super) store: Arc<RaftStore>,
    pub(super) mount: Arc<MountedVolume>,
}

impl Fleet {
    /// A fleet without machines, and its writer.
    pub(super) fn drawn(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut one_of = |values: &[u64]| *values.choose(&mut random).expect("not empty");

        let mut settings = RaftSettings::new(0, "", "");
        // An entry counts about 350 bytes. With the largest value the log is never purged.
        settings.tuning.log_bytes.0 = one_of(&[2_000, 2_000, 15_000, 1 << 30]);
        settings.log_keep_entries = one_of(&[0, 2, 16]);
        settings.entries_per_message = one_of(&[4, 32, 256]);
        settings.disk.tail_bytes = one_of(&[0, 4_000, 1 << 20]) as usize;
        settings.disk.snapshot_bytes_per_second = u64::MAX;

        let writer = Arc::<Mutex<Writer>>::default();
        writer.lock().limit = one_of(&[20, 150, 150, 400]) as usize;
        let pause_ms = 60_000 / writer.lock().limit as u64;
        writer.lock().pause_ms = pause_ms;
        tokio::spawn(write(Arc::clone(&writer)));

        Self {
            with_peers: random.random_bool(0.5),
            random,
            machines: Vec::new(),
            operator: Operator::default(),
            writer,
            checks: Checks::default(),
            settings,
            addresses_used: 0,
        }
    }

    /// Adds a machine with an empty disk, which starts at the next tick. Returns its index.
    pub(super) fn add(&mut self, id: NodeId) -> usize {
        let address = self.new_address();
        self.machines.push(Machine {
            id,
            address,
            volume: Arc::default(),
            directory: None,
            process: None,
            starts_at: Some(Instant::now()),
            trap: None,
            abandoned: false,
        });
        self.machines.len() - 1
    }

    pub(super) fn new_address(&mut self) -> String {
        self.addresses_used += 1;
        format!("host-{}:7400", self.addresses_used)
    }

    /// The indices of the machines that are not abandoned, by node id.
    pub(super) fn current(&self) -> BTreeMap<NodeId, usize> {
        let machines = self.machines.iter().enumerate();
        let current = machines.filter(|(_, machine)| !machine.abandoned);
        current
            .map(|(index, machine)| (machine.id, index))
            .collect()
    }

    pub(super) fn addresses(&self) -> Vec<(NodeId, String)> {
        let address = |(id, index): (NodeId, usize)| (id, self.machines[index].address.clone());
        self.current().into_iter().map(address).collect()
    }

    /// Gives the running nodes the current machines as their `peers`, as an edited file does.
    pub(super) fn announce_peers(&self) {
        for (_, store) in self.running() {
            store.set_peers(self.addresses().into_iter().collect());
        }
    }

    /// The running nodes, by the index of their machine.
    pub(super) fn running(&self) -> impl Iterator<Item = (usize, &Arc<RaftStore>)> {
        let machines = self.machines.iter().enumerate();
        machines.filter_map(|(index, machine)| {
            let process = machine.process.as_ref()?;
            (!process.mount.dead.is_cancelled()).then_some((index, &process.store))
        })
    }

    /// The ready leader with the highest term.
    pub(super) fn leader(&self) -> Option<(usize, &Arc<RaftStore>)> {
        let running = self.running();
        let leaders = running.filter(|(_, store)| store.leads() && store.unready().is_none());
        leaders.max_by_key(|(_, store)| store.status().term)
    }

    /// The machine that has the directory of this member, unless the directory is lost.
    pub(super) fn machine_of(&self, members: &Members, id: NodeId) -> Option<usize> {
        let directory = members.membership().get_node(&id)?.directory;
        let index = *self.current().get(&id)?;
        (self.machines[index].directory == Some(directory)).then_some(index)
    }

    /// Kills a machine's process, if it has one. It restarts after `down`.
    pub(super) fn kill(&mut self, index: usize, down: Option<Duration>) {
        let machine = &mut self.machines[index];
        machine.starts_at = down.map(|down| Instant::now() + down);
        if let Some(Process { store, mount }) = machine.process.take() {
            self.checks.note_members(&store);
            mount.crash();
            tokio::spawn(async move { store.shutdown().await });
        }
    }

    pub(super) async fn pass(&mut self, time: Duration) -> Result<(), Violation> {
        self.wait(time, |_| false).await.map(drop)
    }

    /// Supervises and checks until `done` or for `limit`. Returns whether it is done.
    pub(super) async fn wait(
        &mut self,
        limit: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Result<bool, Violation> {
        let end = Instant::now() + limit;
        loop {
            for index in 0..self.machines.len() {
                self.supervise(index).await?;
            }
            self.check()?;

            let done = done(self);
            if done || Instant::now() >= end {
                return Ok(done);
            }
            sleep(TICK.min(end - Instant::now())).await;
        }
    }

    async fn supervise(&mut self, index: usize) -> Result<(), Violation> {
        let machine = &self.machines[index];
        let Some(Process { store, mount }) = &machine.process else {
            if machine.starts_at.is_some_and(|due| due <= Instant::now()) {
                return Box::pin(self.start(index)).await;
            }
            return Ok(());
        };

        if !mount.dead.is_cancelled() {
            let Some(reason) = store.node.cluster.health.ended() else {
                return Ok(());
            };
            // A node with an empty disk ends if only an operator can replace it.
            let unwanted = !self.with_peers && store.node.is_new();
            let refused = unwanted && reason == other_directory(machine.id);
            if !refused && !reason.contains(DISK_ERROR) {
                return Err(format!("node {} ended: {reason}", machine.id));
            }
        }

        self.kill(index, Some(world().millis(200..=4000)));
        Ok(())
    }

    pub(super) async fn start(&mut self, index: usize) -> Result<(), Violation> {
        let mut peers = BTreeMap::new();
        if self.with_peers {
            peers.extend(self.addresses());
        }
        let machine = &mut self.machines[index];
        let volume = Arc::clone(&machine.volume);
        let trap = machine.trap.take();
        let mount = Arc::new(MountedVolume::new(index, volume, trap));
        let mut settings = RaftSettings {
            node_id: machine.id,
            peers,
            advertise: machine.address.clone(),
            data: world().add_mount(Arc::clone(&mount)).into(),
            ..self.settings.clone()
        };
        // Every start asks for another limit, above what the writer stores.
        settings.state.limits.blocks = world().draw(1000..=1003) as usize;

        // The schedule waits for the start, which may write, and so could never end a hang.
        let fsync = world().fsyncs.lock().remove(&index);
        let started = RaftStore::start(settings).await;
        world()
            .fsyncs
            .lock()
            .extend(fsync.map(|fsync| (index, fsync)));

        let store = match started {
            Ok(store) => store,
            Err(error) if with_causes(&error).contains(DISK_ERROR) => {
                mount.crash();
                return Ok(());
            }
            Err(error) => return Err(format!("node {} does not start: {error}", machine.id)),
        };
        world().record(
            "start",
            format_args!("node {}, machine {index}", machine.id),
        );
        machine.directory = Some(store.node.machine.disk.identity());

        let address = machine.address.clone();
        let listener = (Arc::clone(&mount), store.services());
        world().network.lock().listeners.insert(address, listener);
        let node = (Arc::clone(&store), Arc::clone(&mount));
        self.writer.lock().nodes.push(node);
        machine.process = Some(Process { store, mount });
        Ok(())
    }

    /// One line for each machine.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for (index, machine) in self.machines.iter().enumerate() {
            let state = machine.process.as_ref().map(|Process { store, .. }| {
                let status = store.status();
                let members = store.node.cluster.membership();
                let role = status.role_name();
                let term = status.term;
                let log = status.last_log;
                let voters = members.membership().get_joint_config();
                let reason: String = status.reason.chars().take(60).collect();
                format!("{role}, term {term}, log {log:?}, voters {voters:?}: {reason}")
            });
            let id = machine.id;
            let state = state.as_deref().unwrap_or("down");
            let _ = writeln!(text, "    machine {index}, node {id}: {state}");
        }
        text
    }
}
