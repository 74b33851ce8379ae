//! Random faults of the other scenarios, one after the other.

use anyhow::Result;

use super::{Scenario, ScenarioRng};
use crate::Backend;
use crate::world::World;

const FAULTS_PER_RUN: usize = 3;

pub(super) const FAULTS: [Scenario; 17] = [
    Scenario::LeaderKill,
    Scenario::PowerLoss,
    Scenario::Partition,
    Scenario::ActiveActive,
    Scenario::ColdStart,
    Scenario::Freeze,
    Scenario::EngineRestart,
    Scenario::SlowProcess,
    Scenario::ReusedAddresses,
    Scenario::LateDns,
    Scenario::StoreOutage,
    Scenario::LaggingScorer,
    Scenario::ApiServer,
    Scenario::Overload,
    Scenario::CpuLimit,
    Scenario::StoreFull,
    Scenario::SlowDisks,
];

/// Before one fault in four, a process is killed and left down.
pub(super) async fn run(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let mut faults = Scenario::Mixed.faults(world.backend());
    dice.shuffle(&mut faults);

    for fault in faults.into_iter().take(FAULTS_PER_RUN) {
        if !world.cluster.settings.injects(fault) {
            world.findings.count("faults_SKIPPED", 1);
            continue;
        }

        if dice.below(4) == 0 {
            kill_any(world, dice).await?;
        }
        keep_majority(world, fault).await?;

        Box::pin(fault.inject(world, dice)).await?;
        dice.wait(0..300).await;
    }
    Ok(())
}

async fn kill_any(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let chosen = super::processes::any_member(world, dice)?;
    world.step(format!("kill {chosen}, for now"));
    world.cluster.member(chosen)?.kill().await?;
    dice.wait(200..600).await;
    Ok(())
}

/// Starts the nodes that are down, if the fault would otherwise wait for a store without a majority.
async fn keep_majority(world: &mut World, fault: Scenario) -> Result<()> {
    let takes_a_node = matches!(
        fault,
        Scenario::LeaderKill | Scenario::Partition | Scenario::Freeze
    );
    let spare = usize::from(world.backend() == Backend::Raft && !takes_a_node);

    let nodes = world.cluster.nodes.iter();
    let down = nodes.filter(|node| !node.member.server.is_running());
    if down.count() > spare {
        world.step("start the nodes that are down");
        world.cluster.start_nodes().await?;
    }
    Ok(())
}
