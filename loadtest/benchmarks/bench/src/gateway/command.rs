//! The long-running gateway tests, one subcommand each. Each module says what must hold.

mod burst;
mod clusters;
mod conversations;
mod cost;
mod engine_faults;
mod failures;
mod flood;
mod healthy;
mod hostile;
mod memory;
mod peer_traffic;
mod ranks;
mod replica_faults;
mod replicas;
pub(crate) mod world;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Subcommand;

use crate::Report;
use crate::gateway::Programs;

/// What is run.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
    /// The Envoy binary; default: as `./test.sh --prepare` installs it, or on the path.
    #[arg(long, global = true, env = "KVATLAS_ENVOY")]
    envoy: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Predicted against real cached tokens, over conversations.
    Conversations(conversations::Args),
    /// Hostile clients and dying engines, beside streams that must go on.
    Hostile(hostile::Args),
    /// Whatever can be away, under steady load.
    Failures(failures::Args),
    /// What a request costs on each way to an engine.
    Cost(cost::Args),
    /// Time to the first token of many questions at once, with the picker and in turn.
    Burst(burst::Args),
    /// What one tenant's flood does to another, with flow control and without.
    Flood,
    /// Engines that are broken, asleep, paused, stalled or only busy.
    EngineFaults(engine_faults::Args),
    /// Healthy engines under bursts, long prompts and slow media: none may be ejected.
    Healthy(healthy::Args),
    /// Ranks behind one address, compared with as many engines.
    Ranks(ranks::Args),
    /// The same traffic through one gateway and through several, and what the live view costs.
    Replicas(replicas::Args),
    /// Gateways and scorers that die under load, and how soon the live view follows.
    ReplicaFaults,
    /// Three clusters behind slow links: prefixes, full and lost clusters, regions.
    Clusters(clusters::Args),
    /// The bytes that a large cluster's keys and load take on a link to another.
    PeerTraffic(peer_traffic::Args),
    /// What many streams and a million requests take of the memory of `kvatlas gateway`.
    Memory(memory::Args),
}

pub(crate) async fn run(args: &Args, kvatlas: Option<&Path>) -> Result<Vec<Report>> {
    let programs = Programs::find(kvatlas, args.envoy.as_deref())?;
    match &args.command {
        Command::Conversations(args) => Box::pin(conversations::run(args, &programs)).await,
        Command::Hostile(args) => Box::pin(hostile::run(args, &programs)).await,
        Command::Failures(args) => Box::pin(failures::run(args, &programs)).await,
        Command::Cost(args) => Box::pin(cost::run(args, &programs)).await,
        Command::Burst(args) => Box::pin(burst::run(args, &programs)).await,
        Command::Flood => Box::pin(flood::run(&programs)).await,
        Command::EngineFaults(args) => Box::pin(engine_faults::run(args, &programs)).await,
        Command::Healthy(args) => Box::pin(healthy::run(args, &programs)).await,
        Command::Ranks(args) => Box::pin(ranks::run(args, &programs)).await,
        Command::Replicas(args) => Box::pin(replicas::run(args, &programs)).await,
        Command::ReplicaFaults => Box::pin(replica_faults::run(&programs)).await,
        Command::Clusters(args) => Box::pin(clusters::run(args, &programs)).await,
        Command::PeerTraffic(args) => Box::pin(peer_traffic::run(args, &programs)).await,
        Command::Memory(args) => Box::pin(memory::run(args, &programs)).await,
    }
}
