//! Fails each file operation of a start, a restore or a recovery, as in a crash loop.
//!
//! A trial has one to three starts with a fault, and then one without. That last start must become
//! ready with every block (I27), and no start may call the data damaged.

#![expect(clippy::print_stdout, reason = "the report is this program's output")]

mod originals;
mod subject;

use anyhow::{Context, Result};
use clap::ValueEnum;
use loadtest_testbed::Testbed;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::json;

use self::originals::Originals;
pub(crate) use self::subject::Start;
use self::subject::Subject;
use crate::cluster::faulty_disk::DiskFault;
use crate::{Settings, name};

const FAULTS_PER_TRIAL_MAX: usize = 3;

/// Stops at the first violation. Returns whether there was none.
pub(crate) async fn run(settings: &Settings) -> Result<bool> {
    let folder = tempfile::tempdir().context("a folder for the processes")?;
    // The preloaded library compares paths with those in `/proc`.
    let mut bed = Testbed::in_folder(&settings.kvatlas, &folder.path().canonicalize()?);
    bed.limit = settings.settle_limit;
    // No lease names the engines of the prepared data.
    bed.settings = json!({"ingest": {"forget_after": "24h"}});

    let Err(violation) = Box::pin(try_all(settings, &bed)).await else {
        return Ok(true);
    };
    println!("VIOLATED with seed {}: {violation:#}", settings.seed);
    println!("  logs and data are kept in {}", folder.keep().display());
    Ok(false)
}

async fn try_all(settings: &Settings, bed: &Testbed) -> Result<()> {
    let originals = Originals::prepare(bed, settings.trials.is_some()).await?;
    let mut random = SmallRng::seed_from_u64(settings.seed);

    let starts = match settings.starts.as_slice() {
        [] => Start::value_variants(),
        chosen => chosen,
    };
    for &start in starts {
        let start_name = name(&start);
        let mut subject = Subject::prepare(start, bed, &originals).await?;
        let faults = subject.possible_faults().await;
        let faults = faults.with_context(|| format!("{start_name} without a fault"))?;
        let trials = draw_trials(settings, &faults, &mut random);

        let mut struck = 0;
        for trial in &trials {
            let listed = Vec::from_iter(trial.iter().map(ToString::to_string)).join(", then ");
            if settings.verbose {
                println!("  {start_name}: {listed}");
            }
            let tried = subject.trial(trial).await;
            struck += tried.with_context(|| format!("{start_name} with {listed}"))?;
        }

        let trials = trials.len();
        println!("{start_name:<20} ok {trials:>6} trials {struck:>6} faults");
    }
    Ok(())
}

/// Every fault comes once alone, and once with further ones after it.
fn draw_trials(
    settings: &Settings,
    faults: &[DiskFault],
    random: &mut SmallRng,
) -> Vec<Vec<DiskFault>> {
    let wanted = settings.first_fault.as_deref().unwrap_or_default();
    let is_wanted = |fault: &&DiskFault| fault.to_string().contains(wanted);

    let mut trials = Vec::new();
    for first in faults.iter().filter(is_wanted) {
        let further = random.random_range(1..FAULTS_PER_TRIAL_MAX);
        let chain = std::iter::once(first).chain(faults.sample(random, further));
        trials.push(chain.cloned().collect());
        trials.push(vec![first.clone()]);
    }

    if let Some(count) = settings.trials {
        trials.shuffle(random);
        trials.truncate(count);
    }
    trials
}
