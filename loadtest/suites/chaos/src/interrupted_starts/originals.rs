//! The data that trials begin with. It is written once, by real processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use loadtest_engines::{Engine, Prompt};
use loadtest_testbed::{LIMIT, Port, Role, Server, Testbed, bootstrap, raft_store, retry};
use serde_json::json;

const MODEL: &str = "starts";

pub(super) const BLOCKS: &str = "kvatlas_store_blocks";

const PROMPT_BLOCKS: u32 = 1000;

/// Enough for several segments of sled, and for several reads and writes of a snapshot.
const PROMPTS: u32 = 150;

/// A sample of the trials is meant to be quick.
const SAMPLE_PROMPTS: u32 = 2;

/// A directory with an index.
#[derive(Clone)]
pub(super) struct Original {
    pub(super) directory: PathBuf,
    pub(super) blocks: u64,
}

pub(super) struct Originals {
    /// A running standalone, with the index of `backup`.
    pub(super) predecessor: Server,
    /// Has only a backup.
    pub(super) backup: Original,
    /// Has a snapshot and a journal.
    pub(super) standalone: Original,
    /// The only node of a store, with a snapshot and a log.
    pub(super) node: Original,
    /// The address that the data of `node` names.
    pub(super) node_address: SocketAddr,
}

impl Originals {
    pub(super) async fn prepare(bed: &Testbed, is_sample: bool) -> Result<Self> {
        let prompts = if is_sample { SAMPLE_PROMPTS } else { PROMPTS };

        let mut predecessor = bed.server("predecessor", Role::Standalone).await?;
        predecessor.start().await?;
        let copied_blocks = store(&predecessor, &predecessor, 0, prompts).await?;

        let mut standalone = bed.server("successor", Role::Standalone).await?;
        let copy_from = predecessor.address(Port::Http);
        standalone.set(json!({"store": {"data": standalone.data(), "copy_from": copy_from}}));
        standalone.start().await?;
        let standalone_blocks = store(&standalone, &standalone, 1, prompts).await?;
        standalone.kill().await?;

        let backup = bed.folder().join("backup");
        fs::create_dir(&backup)?;
        fs::copy(snapshot_in(&standalone.data())?, backup.join("backup.kva"))?;

        let mut node = single_node(bed, None).await?;
        let mut recovery = recovery(bed, &node, &backup);
        recovery.spawn()?;
        let status = recovery.wait_for_exit(LIMIT).await?;
        ensure!(status.success(), "store recover{}", recovery.log_end());

        // With the second start, sled writes a snapshot of its own.
        let mut node_blocks = 0;
        for engine in [1, 2] {
            node.start().await?;
            let ingestor = ingestor(bed, std::slice::from_ref(&node)).await?;
            node_blocks = store(&ingestor, &node, engine, prompts).await?;
            node.kill().await?;
        }

        let original = |directory, blocks| Original { directory, blocks };
        Ok(Self {
            predecessor,
            backup: original(backup, copied_blocks),
            standalone: original(standalone.data(), standalone_blocks),
            node: original(node.data(), node_blocks),
            node_address: node.address(Port::Listen),
        })
    }
}

/// The first snapshot of a standalone that has copied an index is that backup.
fn snapshot_in(directory: &Path) -> Result<PathBuf> {
    let mut entries = fs::read_dir(directory)?.flatten();
    let found = entries.find(|entry| entry.file_name().to_string_lossy().starts_with("snapshot-"));
    Ok(found.context("the standalone has no snapshot")?.path())
}

/// Prepares a node that is a store by itself.
pub(super) async fn single_node(bed: &Testbed, address: Option<SocketAddr>) -> Result<Server> {
    let mut node = bed.raft_node(1).await?;
    let address = address.unwrap_or_else(|| node.address(Port::Listen));
    node.set_address(Port::Listen, address);

    // Every start waits for an election.
    node.set(json!({"store": {"advertise": address, "raft": {
        "heartbeat_interval": "20ms",
        "election_timeout_min": "60ms",
        "election_timeout_max": "120ms",
    }}}));
    let peers = bootstrap([&node]);
    node.set(peers);
    Ok(node)
}

/// Prepares the `store recover` that fills the node's directory.
pub(super) fn recovery(bed: &Testbed, node: &Server, from: &Path) -> Server {
    let from = from.to_string_lossy();
    let mut command = bed.command("recover", &["store", "recover", "--from", &from]);
    command.set(node.settings.clone());
    command
}

/// Starts three nodes, and fills them until they have cut their logs. Returns them with their blocks.
pub(super) async fn store_with_cut_log(bed: &Testbed) -> Result<(Vec<Server>, u64)> {
    let mut nodes = bed.raft_nodes(3).await?;
    for node in &mut nodes {
        let data = node.data().with_extension("member");
        node.set(json!({"store": {"data": data, "raft": {"log_bytes": "1MiB"}}}));
    }
    loadtest_testbed::start_all(&mut nodes).await?;
    let ingestor = ingestor(bed, &nodes).await?;

    let mut engine = 0;
    loop {
        let blocks = store(&ingestor, &nodes[0], engine, 1).await?;
        engine += 1;

        let mut are_cut = true;
        for node in &nodes {
            let entries = metric(node, "kvatlas_store_raft_log_entries").await?;
            are_cut &= entries < metric(node, "kvatlas_store_raft_last_log_index").await?;
        }
        if are_cut {
            return Ok((nodes, blocks));
        }
        ensure!(engine < 1000, "the nodes never cut their logs");
    }
}

async fn ingestor(bed: &Testbed, nodes: &[Server]) -> Result<Server> {
    let mut ingestor = bed.server("ingestor", Role::Ingestor).await?;
    ingestor.set(raft_store(nodes)).start().await?;
    Ok(ingestor)
}

/// A new engine caches so many prompts. Returns the store's blocks once it has them.
async fn store(ingestor: &Server, store: &Server, engine: usize, prompts: u32) -> Result<u64> {
    let mut blocks = metric(store, BLOCKS).await?;
    let first = engine as u32 * prompts;
    let capacity = (prompts * PROMPT_BLOCKS) as usize;
    let mut engine = Engine::connect(&ingestor.url(Port::Events), engine, MODEL, capacity).await?;

    for number in first..first + prompts {
        blocks += engine.run(&Prompt::unique(number, PROMPT_BLOCKS)).await?;
    }
    retry(LIMIT, async || {
        let stored = metric(store, BLOCKS).await?;
        ensure!(stored >= blocks, "{stored} of {blocks} blocks are stored");
        Ok(stored)
    })
    .await
}

pub(super) async fn metric(server: &Server, name: &str) -> Result<u64> {
    Ok(server.metrics().await?.sum(name, &[]) as u64)
}
