//! The cost of a question at a scorer that started from a snapshot, beside one that followed all
//! events. An index is fast only where the blocks of a chain arrived in their order.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Args, Placement, client};
use crate::Report;
use crate::store::{Deployment, Store};
use crate::usage::processor_seconds;

struct MeasuredScorer {
    name: &'static str,
    process: u32,
    grpc: u16,
    answered: u64,
    processor_seconds: f64,
}

impl MeasuredScorer {
    fn new(name: &'static str, process: u32, grpc: u16) -> Self {
        Self {
            name,
            process,
            grpc,
            answered: 0,
            processor_seconds: 0.0,
        }
    }
}

pub(super) async fn compare(args: &Args, kvatlas: &Path, placement: &Placement) -> Result<Report> {
    let no_redis = Path::new("");
    let mut deployment = Deployment::start(Store::Raft, kvatlas, no_redis, None, None).await?;
    let _fleet = placement.publish(&deployment.events).await?;
    let prompts = placement.asked();
    client::verify(&deployment, &prompts).await?;
    let first = MeasuredScorer::new("followed all events", deployment.scorer()?, deployment.grpc);

    let ports = deployment.add_scorer("late-scorer").await?;
    let [grpc, http] = ports.context("the store takes no further scorer")?;
    let deployment = deployment.ready().await?;
    client::verify_scorer([grpc, http], None, &prompts).await?;
    let late = MeasuredScorer::new("started from a snapshot", deployment.scorer()?, grpc);

    let requests = client::dense(&prompts);
    let time = Duration::from_secs_f64(args.seconds);
    let mut scorers = [first, late];
    for _ in 0..args.turns {
        for scorer in &mut scorers {
            let before = processor_seconds(scorer.process)?;
            scorer.answered += client::call_for(scorer.grpc, &requests, args.callers, time).await?;
            scorer.processor_seconds += processor_seconds(scorer.process)? - before;
        }
    }

    let title = "Two scorers of one Raft store, `token_ids_le`";
    let mut report = Report::new(title, &["scorer", "us of the server"]);
    for scorer in scorers {
        let micros = scorer.processor_seconds * 1e6 / scorer.answered as f64;
        report.row([scorer.name.to_owned(), format!("{micros:.0}")]);
    }
    Ok(report)
}
