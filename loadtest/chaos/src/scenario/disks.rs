//! Full disks and damaged files.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use super::Dice;
use crate::Backend;
use crate::world::World;

/// How long a node with damaged data may take to exit.
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);

/// Fills the disk of one node or of all, then frees it. No acknowledged append may be lost. A
/// standalone keeps answering and recovers without a restart.
pub(super) async fn disk_full(world: &mut World, dice: &mut Dice) -> Result<()> {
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
        fillers.push(cluster.dir.join("disk/filler"));
    }
    world.step(format!("fill the disks of nodes {victims:?}"));
    for filler in &fillers {
        fill(filler)?;
    }
    // Long enough for appends to use up any space that is left.
    dice.wait(1000..3000).await;
    world.step("make room");
    for filler in &fillers {
        fs::remove_file(filler).context("make room")?;
    }
    for id in victims {
        // A node may have exited or have waited. Both are correct.
        let member = &mut world.cluster.node(id)?.member;
        if member.ended_by_itself().is_some() {
            world.findings.count("nodes_stopped_by_disk", 1);
        }
        member.kill().await?;
        member.start()?;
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
pub(super) async fn damaged_disk(world: &mut World, dice: &mut Dice) -> Result<()> {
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
    node.member.start()?;
    match node.member.wait_for_end(REFUSAL_LIMIT).await {
        Ok(status) if status.success() => {
            let what = format!("node {victim} with {damage} ended as if all were well");
            world.findings.violation("damage", what);
        }
        Ok(_) => world.findings.count("damage_refused", 1),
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
fn damage(data: &Path, dice: &mut Dice) -> Result<String> {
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
