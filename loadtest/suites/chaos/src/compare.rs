//! The end of a run: the load has stopped, and every scorer must report exactly what the engines
//! hold.
//!
//! Every block of an engine lies on a prefix of a known prompt. If every known prompt matches as
//! many blocks as the engine holds of it, no block is missing. If the number of blocks is right
//! too, there is no extra one.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use loadtest_testbed::retry;
use proto_api::v1::{EndpointInfo, ReplicaState, Trust, TrustReason};
use tonic::Status;

use crate::chains;
use crate::client::{Client, matched};
use crate::fleet::{self, ENGINES, POPULATION, UNIQUE_PROMPTS, anchor, unique};
use crate::warm::WarmEngine;
use crate::world::World;

const ORACLE: &str = "I2/I7 oracle";

/// What one engine, or one publisher of chains, holds.
struct ExpectedCache {
    address: String,
    next_sequence: u64,
    blocks: u64,
    /// The suite appends its chains without a lease, so scorers call them unheard.
    has_lease: bool,
}

/// Waits until the scorer has caught up, and records every difference that stays as a violation.
///
/// Equal totals do not prove that it has: an ended incarnation may have had as many messages and
/// blocks as the new one. So the prompts are compared again too.
pub(crate) async fn compare(world: &World, name: &str, mut client: Client) {
    let (findings, limit) = (&world.findings, world.cluster.settings.settle_limit);
    let (truths, exact) = (truths(world).await, !findings.is_history_lost());
    let mut differences = Vec::new();
    let equal = async || {
        differences.clear();
        compare_totals(&truths, exact, &mut client).await?;
        let differs = |wrong| differences.push(wrong);
        if let Err(status) = compare_prompts(world, &mut client, differs).await {
            findings.violation(
                "I26 availability",
                format!("{name} fails at rest: {status}"),
            );
        }
        ensure!(differences.is_empty(), "prompts differ");
        Ok(())
    };
    if let Err(wrong) = retry(limit, equal).await {
        findings.violation(ORACLE, format!("{name} at rest: {wrong:#}"));
        for wrong in differences {
            findings.violation(ORACLE, format!("{name}: {wrong}"));
        }
    }
}

async fn truths(world: &World) -> Vec<ExpectedCache> {
    let mut truths = Vec::new();
    for number in 0..world.fleet.size() {
        let engine = world.fleet.engine(number).await;
        truths.push(ExpectedCache {
            address: engine.address.clone(),
            next_sequence: engine.sequence(),
            blocks: engine.cache.len() as u64,
            has_lease: true,
        });
    }
    truths.extend(world.chains.iter().map(|chains| ExpectedCache {
        address: chains.address(),
        next_sequence: chains.len(),
        blocks: chains.held().len() as u64 * u64::from(chains::BLOCKS),
        has_lease: false,
    }));
    truths
}

/// The error is the first difference. With `exact`, every endpoint's trust must be exact.
async fn compare_totals(truths: &[ExpectedCache], exact: bool, client: &mut Client) -> Result<()> {
    let stats = client.stats().await?;
    let state = stats.state();
    ensure!(state == ReplicaState::Live, "state {state:?}");
    let (listed, _) = client.endpoints().await?;
    for truth in truths {
        match listed.iter().find(|row| row.address == truth.address) {
            Some(endpoint) => compare_endpoint(truth, endpoint, exact)?,
            // Nothing was ever published there.
            None if truth.next_sequence == 0 && truth.blocks == 0 => {}
            None => bail!("{} is not listed", truth.address),
        }
    }

    // The warm engine is compared once the index has learned its cache.
    let warm = listed
        .iter()
        .find(|row| row.address == WarmEngine::address());
    let warm_blocks = warm.and_then(|row| row.blocks).unwrap_or_default().gpu;
    let held = truths.iter().map(|truth| truth.blocks).sum::<u64>() + warm_blocks;
    let seen = stats.memberships;
    ensure!(
        seen == held,
        "the engines hold {held} blocks, the index {seen}"
    );
    Ok(())
}

fn compare_endpoint(truth: &ExpectedCache, endpoint: &EndpointInfo, exact: bool) -> Result<()> {
    let address = &truth.address;
    let (seen, sent) = (endpoint.next_sequence, truth.next_sequence);
    ensure!(seen == sent, "{address} is at {seen}, the engine at {sent}");
    let blocks = endpoint.blocks.unwrap_or_default();
    let seen = blocks.gpu + blocks.cpu + blocks.disk + blocks.remote;
    let held = truth.blocks;
    ensure!(
        seen == held,
        "{address} has {seen} blocks, the engine {held}"
    );
    let (trust, lost) = (endpoint.trust(), endpoint.lost);
    let lacks_only_lease =
        !truth.has_lease && lost == 0 && endpoint.trust_reason() == TrustReason::Unheard;
    ensure!(
        !exact || trust == Trust::Exact || lacks_only_lease,
        "{address} is {trust:?} with {lost} lost, though nothing was lost"
    );
    Ok(())
}

/// Compares every known prompt with every engine, and looks for every acknowledged chain.
async fn compare_prompts(
    world: &World,
    client: &mut Client,
    mut differs: impl FnMut(String),
) -> Result<(), Status> {
    let mut prompts: Vec<_> = POPULATION.chains().chain([anchor()]).collect();
    for number in 0..ENGINES {
        for incarnation in 1..=world.fleet.engine(number).await.incarnation {
            prompts.extend((0..=UNIQUE_PROMPTS).map(|which| unique(number, incarnation, which)));
        }
    }
    for (index, prompt) in prompts.iter().enumerate() {
        // Alternate, so that both forms of a query are checked.
        let answer = if index % 2 == 0 {
            client.score_hashes(fleet::MODEL, prompt).await?
        } else {
            client.score_tokens(fleet::MODEL, prompt).await?
        };
        let rows = answer.endpoints.into_iter();
        let mut rows: BTreeMap<_, _> = rows.map(|row| (row.address, row.matched_blocks)).collect();
        for number in 0..world.fleet.size() {
            let engine = world.fleet.engine(number).await;
            let (address, truth) = (&engine.address, engine.holds(prompt));
            let seen = rows.remove(address).unwrap_or(0) as usize;
            if seen != truth {
                differs(format!(
                    "{address} holds {truth} blocks of {prompt:?}, the index says {seen}"
                ));
            }
        }
        if let Some((address, _)) = rows.iter().find(|(_, blocks)| **blocks > 0) {
            differs(format!("{address} is said to hold blocks of {prompt:?}"));
        }
    }
    for chains in &world.chains {
        for number in chains.held() {
            let (address, prompt) = (chains.address(), chains.prompt(number));
            let answer = client.score_hashes(chains::MODEL, &prompt).await?;
            if matched(&answer, &address) != chains::BLOCKS {
                differs(format!(
                    "acknowledged chain {number} of {address} is not there"
                ));
            }
        }
    }
    Ok(())
}
