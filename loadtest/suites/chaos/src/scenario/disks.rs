//! Full and slow disks, damaged files and lost disks.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_testbed::retry;
use tokio::time::{Instant, sleep};

use super::nodes::power_loss;
use super::outages::BEYOND_LEASE;
use super::processes::maybe_restart;
use super::{SHORTAGE_RULE, ScenarioRng};
use crate::Backend;
use crate::cluster::faulty_disk;
use crate::diagnosis::Cause;
use crate::links::NetworkParty;
use crate::recovery::appends;
use crate::world::World;

/// How long a node with damaged data may take to exit.
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);

/// Between two looks at the nodes' status.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The share of `--events-per-second` that the engines must reach.
const RATE_MIN: f64 = 0.95;

/// The leader may give way if its disk is the first to be slow.
const SLOW_DISK_ELECTIONS_MAX: u64 = 2;

/// The second start meets what the first has left.
const STARTS_ON_FULL_DISK: usize = 2;

/// All disks are slow. The store must keep its leader, and go on committing.
pub(super) async fn slow_disks(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.recover().await?;
    let delay = dice.milliseconds(200..500);
    world.step(format!("delay every fsync by {delay:?}"));
    let term_before = world.cluster.term().await?;
    set_disk_delay(world, delay)?;
    let cause = Cause::new(&["store_slow_disk"]);
    world.hold_until_diagnosed(BEYOND_LEASE, &cause).await;

    let ingestor = &world.cluster.ingestors[0].server;
    let appends_before = appends(ingestor).await?;
    let commits = retry(world.cluster.settings.settle_limit, async || {
        ensure!(
            appends(ingestor).await? > appends_before,
            "nothing is committed"
        );
        Ok(())
    });
    commits.await.context(SHORTAGE_RULE)?;

    let elections = world.cluster.term().await?.saturating_sub(term_before);
    if elections > SLOW_DISK_ELECTIONS_MAX {
        world.findings.violation(
            SHORTAGE_RULE,
            format!("slow disks cause {elections} elections"),
        );
    }

    let nodes = Vec::from_iter(world.cluster.nodes.iter().map(|node| node.member.who));
    maybe_restart(world, dice, &nodes).await?;
    world.recover().await.context(SHORTAGE_RULE)?;
    set_disk_delay(world, Duration::ZERO)
}

fn set_disk_delay(world: &World, delay: Duration) -> Result<()> {
    let mut nodes = world.cluster.nodes.iter();
    nodes.try_for_each(|node| faulty_disk::set_delay(&node.member.server, delay))
}

/// Each node in turn returns with an empty disk, as soon as the one before is ready. No command is
/// given.
pub(super) async fn lost_disks(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let settings = world.cluster.settings.clone();
    let entries = settings.log_entries.unwrap_or(0);
    world.step(format!("wait for a log of {entries} entries"));
    while world.cluster.log_entries().await < entries {
        sleep(LOOK_EVERY).await;
    }
    let mut nodes = world.cluster.node_ids();
    dice.shuffle(&mut nodes);
    world.last_ack.begin_gap();
    let (began, before) = (Instant::now(), world.findings.counted("block_events"));
    for id in nodes {
        let entries = world.cluster.log_entries().await;
        world.step(format!("node {id} loses its disk, with {entries} entries"));
        let (node, lost) = (world.cluster.node(id)?, Instant::now());
        node.member.kill().await?;
        fs::remove_dir_all(&node.data)?;
        node.member.spawn()?;
        while !world.cluster.serves_as_voter(id).await {
            world.check_exits();
            let (runs, limit) = (
                world.cluster.node(id)?.member.server.is_running(),
                settings.settle_limit,
            );
            ensure!(runs, "node {id} has ended");
            ensure!(
                lost.elapsed() < limit,
                "node {id} does not vote after {limit:?}"
            );
            sleep(LOOK_EVERY).await;
        }
        world.findings.measure("voted again after", lost.elapsed());
    }
    world.measure_write_gap();
    let Some(wanted) = settings.events_per_second else {
        return Ok(());
    };
    let events = world.findings.counted("block_events") - before;
    let rate = events as f64 / began.elapsed().as_secs_f64();
    let published = format!("the engines published {rate:.0} events a second");
    world.step(&published);
    if rate < wanted as f64 * RATE_MIN {
        let what = format!("{published}, not {wanted}; is the machine too busy?");
        world.findings.violation("load", what);
    }
    // The time shows whether the store has kept up with the engines.
    let paused = Instant::now();
    world.compare().await?;
    world.findings.measure("compared after", paused.elapsed());
    Ok(())
}

/// Fills the disk of one node or of all, restarts them, and then frees it. No acknowledged append may
/// be lost. A standalone keeps answering and recovers without a restart, which only some runs give it.
pub(super) async fn disk_full(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    // A young database must grow at its first write, and so fails before it writes anything else.
    if world.backend() == Backend::Raft {
        power_loss(world, dice).await?;
        world.recover().await?;
    }

    let cluster = &mut world.cluster;
    let victims = match dice.below(9) {
        _ if cluster.settings.backend == Backend::Standalone => Vec::new(),
        0..2 => vec![cluster.leader().await?],
        2..6 => vec![cluster.follower(dice.below(2)).await?],
        _ => cluster.node_ids(),
    };
    let mut fillers = Vec::new();
    for id in &victims {
        fillers.push(cluster.node(*id)?.data.with_file_name("filler"));
    }
    if fillers.is_empty() {
        fillers.push(cluster.bed.folder().join("disk/filler"));
    }
    world.step(format!("fill the disks of nodes {victims:?}"));
    for filler in &fillers {
        fill(filler)?;
    }
    // Long enough for appends to use up any space that is left.
    dice.wait(1000..3000).await;
    let cause = match victims[..] {
        [id] => Cause::store_node(id),
        _ => Cause::whole_store(&world.cluster),
    };
    let cause = cause.or(Cause::new(&["disk_space_limit"]));
    world.hold_until_diagnosed(Duration::ZERO, &cause).await;

    let mut restarted = Vec::from_iter(victims.into_iter().map(NetworkParty::Node));
    if restarted.is_empty() && dice.coin() {
        restarted.push(NetworkParty::Scorer(0));
    }
    for _ in 0..STARTS_ON_FULL_DISK {
        world.step("restart on the full disks");
        restart_all_of(world, &restarted).await?;
        dice.wait(1000..2000).await;
    }

    world.step("make room");
    for filler in &fillers {
        fs::remove_file(filler).context("make room")?;
    }
    restart_all_of(world, &restarted).await
}

/// On a full disk, a process may have exited or have waited. Both are correct.
async fn restart_all_of(world: &mut World, processes: &[NetworkParty]) -> Result<()> {
    for &who in processes {
        let member = world.cluster.member(who)?;
        if member.server.take_exit().is_some() {
            world.findings.count("exits_on_full_disk", 1);
        }
        member.kill().await?;
        member.spawn()?;
    }
    Ok(())
}

/// Writes until there is no room.
fn fill(path: &Path) -> Result<()> {
    let mut file = fs::File::create(path).with_context(|| format!("{}", path.display()))?;
    let zeros = [0; 64 << 10];
    while file.write_all(&zeros).is_ok() {}
    // The last bytes too.
    while file.write_all(&zeros[..512]).is_ok() {}
    Ok(())
}

/// Damages a stopped node's files. The node must refuse to start. Then a new node replaces it, with
/// its own id and folder.
pub(super) async fn damaged_disk(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let victim = if dice.coin() {
        world.cluster.leader().await?
    } else {
        world.cluster.follower(dice.below(2)).await?
    };
    world.step(format!("kill node {victim}"));
    let node = world.cluster.node(victim)?;
    node.member.kill().await?;
    let damage = damage(&node.data, dice)?;
    world.step(format!("start node {victim} with {damage}"));
    let node = world.cluster.node(victim)?;
    node.member.spawn()?;
    match node.member.server.wait_for_exit(REFUSAL_LIMIT).await {
        Ok(status) if status.success() => {
            let what = format!("node {victim} with {damage} ended as if all were well");
            world.findings.violation("damage", what);
        }
        Ok(_) => {
            world.findings.count("damage_refused", 1);
            let cause = Cause::store_node(victim);
            world.hold_until_diagnosed(Duration::ZERO, &cause).await;
        }
        Err(_) => {
            // Flipped bytes may lie outside the live data, and the final comparison then checks the
            // node. A truncated file must always be noticed.
            world.findings.count("damage_not_met", 1);
            if damage.contains("cut") {
                let what = format!("node {victim} started with {damage}");
                world.findings.violation("damage", what);
            }
        }
    }
    // What an operator does: remove the node, join a new one, promote it.
    world.step(format!("replace node {victim}"));
    world.cluster.node(victim)?.member.kill().await?;
    let leader = world.cluster.leader().await?;
    let removed = ["remove", &victim.to_string()];
    world.cluster.administer(leader, &removed).await?;
    world.cluster.replace(victim, leader).await
}

/// Truncates the largest file or flips bytes in it. Returns a description.
fn damage(data: &Path, dice: &mut ScenarioRng) -> Result<String> {
    let mut files = files(data)?;
    files.sort_by_key(|(path, length)| (std::cmp::Reverse(*length), path.clone()));
    let (path, length) = files.first().context("no files")?;
    let name = path.strip_prefix(data).unwrap_or(path).display();
    if dice.coin() {
        let left = length / 2;
        let file = fs::OpenOptions::new().write(true).open(path)?;
        file.set_len(left)?;
        return Ok(format!("{name} cut from {length} to {left} bytes"));
    }
    let mut bytes = fs::read(path)?;
    // Only bytes in use: a file's unused part is zeros.
    let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    for _ in 0..64 {
        bytes[used[dice.below(used.len())]] ^= 0x55;
    }
    fs::write(path, bytes)?;
    Ok(format!("64 bytes of {name} flipped"))
}

/// The non-empty files and their lengths.
fn files(folder: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            found.extend(files(&entry.path())?);
        } else if metadata.len() > 0 {
            found.push((entry.path(), metadata.len()));
        }
    }
    Ok(found)
}
