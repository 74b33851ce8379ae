//! One round: a fresh process of each binary, measured in alternating slices.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::usage::{Usage, processor_seconds};

/// The duration of the warm-up, as a share of the measurement's.
const WARM_UP_SHARE: f64 = 0.2;

/// A `kvatlas` process with the engines and the client of one workload. Dropping it kills the
/// process.
pub(super) trait Subject {
    fn process_id(&self) -> Result<u32>;

    /// Has the process do some milliseconds of work, and returns the number of operations. The
    /// inputs depend only on the number of earlier slices.
    async fn run_slice(&mut self) -> Result<u64>;

    /// Fails unless the process has done the work of all slices. This is not measured.
    async fn verify(&mut self) -> Result<()>;
}

pub(super) struct Round<'a> {
    pub(super) old: &'a Path,
    pub(super) new: &'a Path,
    pub(super) is_new_first: bool,
    pub(super) duration: Duration,
}

pub(super) struct Costs {
    pub(super) old: ProcessCost,
    pub(super) new: ProcessCost,
}

pub(super) struct ProcessCost {
    pub(super) cpu_seconds_per_operation: f64,
    /// The mean over all slices.
    pub(super) resident_bytes: f64,
}

impl<'a> Round<'a> {
    pub(super) async fn run<S, F>(&self, start: impl Fn(&'a Path) -> F) -> Result<Costs>
    where
        S: Subject,
        F: Future<Output = Result<S>>,
    {
        let mut starts = [("OLD", self.old), ("NEW", self.new)]
            .map(|(name, binary)| Box::pin(Side::start(name, Box::pin(start(binary)))));
        if self.is_new_first {
            starts.reverse();
        }

        // Processes of the same age run their periodic tasks equally often during the round.
        let [first, second] = starts;
        let mut sides: [Side<S>; 2] = tokio::try_join!(first, second)?.into();

        alternate(&mut sides, self.duration.mul_f64(WARM_UP_SHARE)).await?;
        let mut costs = alternate(&mut sides, self.duration).await?;
        for side in &mut sides {
            side.subject.verify().await.context(side.name)?;
        }

        if self.is_new_first {
            costs.reverse();
        }
        let [old, new] = costs;
        Ok(Costs { old, new })
    }
}

/// Runs slices in the order A B B A, which cancels a steady drift of the machine's speed.
async fn alternate<S: Subject>(
    sides: &mut [Side<S>; 2],
    duration: Duration,
) -> Result<[ProcessCost; 2]> {
    let started = Instant::now();
    let mut meters = [
        Meter::start(sides[0].subject.process_id()?)?,
        Meter::start(sides[1].subject.process_id()?)?,
    ];

    loop {
        for index in [0, 1, 1, 0] {
            let side = &mut sides[index];
            let operations = side.subject.run_slice().await.context(side.name)?;
            meters[index].add_slice(operations).context(side.name)?;
        }

        if started.elapsed() >= duration {
            return Ok([meters[0].cost()?, meters[1].cost()?]);
        }
    }
}

struct Side<S> {
    name: &'static str,
    subject: S,
}

impl<S> Side<S> {
    async fn start(name: &'static str, start: impl Future<Output = Result<S>>) -> Result<Self> {
        let subject = start.await.context(name)?;
        Ok(Self { name, subject })
    }
}

/// Also counts the CPU time between a process's slices. Deferred work would otherwise be free.
#[derive(Default)]
struct Meter {
    process: u32,
    cpu_seconds_before: f64,
    slices: u64,
    operations: u64,
    resident_bytes_sum: u64,
}

impl Meter {
    fn start(process: u32) -> Result<Self> {
        Ok(Self {
            process,
            cpu_seconds_before: processor_seconds(process)?,
            ..Self::default()
        })
    }

    fn add_slice(&mut self, operations: u64) -> Result<()> {
        let no_data = Path::new("");
        self.resident_bytes_sum += Usage::of(self.process, no_data)?.resident_bytes;
        self.operations += operations;
        self.slices += 1;
        Ok(())
    }

    fn cost(&self) -> Result<ProcessCost> {
        let cpu_seconds = processor_seconds(self.process)? - self.cpu_seconds_before;
        ensure!(
            cpu_seconds > 0.0,
            "the process has used no CPU time; a script must start kvatlas with `exec`"
        );

        Ok(ProcessCost {
            cpu_seconds_per_operation: cpu_seconds / self.operations as f64,
            resident_bytes: self.resident_bytes_sum as f64 / self.slices as f64,
        })
    }
}
