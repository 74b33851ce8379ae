//! After a fault, every process works again without help (I27).
//!
//! Readiness does not prove that. Each ingestor and each scorer must also write to the store,
//! because a working replica would hide a stuck one from the final comparison.

use anyhow::{Context, Result, ensure};
use loadtest_testbed::{Server, retry};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::scheduler::{route_to_best, score};
use crate::world::World;

/// The error names the first process that has not recovered.
pub(crate) async fn wait(world: &mut World) -> Result<()> {
    for member in world.cluster.members() {
        member.ready().await?;
    }
    world.findings.log("all processes are ready");

    let mut appends_before = Vec::new();
    for ingestor in &world.cluster.ingestors {
        appends_before.push(appends(&ingestor.server).await?);
    }

    // On a busy machine, the fault's backlog might never shrink under the load.
    let was_working = world.pause_load().await;
    wait_for_writes(&world.cluster, appends_before).await?;
    if was_working {
        world.resume();
    }
    Ok(())
}

async fn wait_for_writes(cluster: &Cluster, appends_before: Vec<f64>) -> Result<()> {
    let limit = cluster.settings.settle_limit;

    // Ingestors renew their leases, so they append even if the engines are idle.
    for (ingestor, before) in cluster.ingestors.iter().zip(appends_before) {
        retry(limit, async || {
            let has_appended = appends(&ingestor.server).await? > before;
            ensure!(has_appended, "{} appends nothing", ingestor.who);
            Ok(())
        })
        .await?;
    }

    for scorer in &cluster.scorers {
        let mut client = Client::new(scorer.grpc)?;
        retry(limit, async || {
            let answer = score(client.clone(), 0).await?;
            let route = route_to_best(&answer).context("no endpoint to route to")?;
            Ok(client.record(route).await?)
        })
        .await
        .with_context(|| format!("{} records no route", scorer.member.who))?;
    }
    Ok(())
}

/// The batches that the store has acknowledged.
pub(crate) async fn appends(ingestor: &Server) -> Result<f64> {
    let metrics = ingestor.metrics().await?;
    Ok(metrics.sum("kvatlas_ingest_append_seconds_count", &[]))
}
