//! Measures the CPU time, memory and latency of several subjects side by side.
//!
//! The subjects work in alternating *slices*, so that a change of the machine's speed affects all alike.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::ResidentMemory;

use crate::quantiles::Quantiles;
use crate::usage::processor_seconds;

/// The duration of the warm-up, as a share of the measurement's.
const WARM_UP_SHARE: f64 = 0.2;

/// Processes, with the engines and clients that give them work.
pub(crate) trait BenchmarkSubject {
    /// No other subject of the same measurement may use these processes.
    fn process_ids(&self) -> Result<Vec<u32>>;

    /// Has the processes work for a moment, and returns the number of operations.
    async fn run_slice(&mut self) -> Result<u64>;

    /// The latencies of the last slice, if the subject times its operations.
    fn take_latencies(&mut self) -> Vec<Duration> {
        Vec::new()
    }

    /// Checks whatever the slices could not check of their work. This is not measured.
    async fn verify(&mut self) -> Result<()> {
        Ok(())
    }
}

/// A subject with its name in errors and tables.
pub(crate) struct NamedSubject<S> {
    pub(crate) name: String,
    pub(crate) subject: S,
}

#[derive(Default)]
pub(crate) struct MeasuredCost {
    /// Per operation, in the order of [`BenchmarkSubject::process_ids`].
    pub(crate) cpu_seconds_by_process: Vec<f64>,
    /// During the subject's own slices.
    pub(crate) operations_per_second: f64,
    /// The mean over all slices.
    pub(crate) resident_bytes: f64,
    pub(crate) latency_seconds: Quantiles,
}

impl<S> NamedSubject<S> {
    pub(crate) async fn start(name: &str, start: impl Future<Output = Result<S>>) -> Result<Self> {
        let name = name.to_owned();
        let subject = start.await.with_context(|| name.clone())?;
        Ok(Self { name, subject })
    }
}

impl MeasuredCost {
    pub(crate) fn cpu_seconds_per_operation(&self) -> f64 {
        self.cpu_seconds_by_process.iter().sum()
    }
}

/// Warms the sides up, measures them for `duration` in all, and verifies their work. Returns a cost for
/// each side.
pub(crate) async fn measure<S: BenchmarkSubject>(
    sides: &mut [NamedSubject<S>],
    duration: Duration,
) -> Result<Vec<MeasuredCost>> {
    alternate(sides, duration.mul_f64(WARM_UP_SHARE)).await?;
    let costs = alternate(sides, duration).await?;

    for NamedSubject { name, subject } in sides {
        subject.verify().await.with_context(|| name.clone())?;
    }
    Ok(costs)
}

/// Parses the value of a flag `--seconds`.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

/// Runs slices forwards and backwards, as in A B B A, which cancels a steady drift of the machine's speed.
async fn alternate<S: BenchmarkSubject>(
    sides: &mut [NamedSubject<S>],
    duration: Duration,
) -> Result<Vec<MeasuredCost>> {
    let started = Instant::now();
    let mut meters = Vec::new();
    for side in &*sides {
        meters.push(ResourceMeter::start(side.subject.process_ids()?)?);
    }

    loop {
        for index in (0..sides.len()).chain((0..sides.len()).rev()) {
            let NamedSubject { name, subject } = &mut sides[index];
            let slice = meters[index].run_slice(subject);
            slice.await.with_context(|| name.clone())?;
        }

        if started.elapsed() >= duration {
            return meters.into_iter().map(ResourceMeter::cost).collect();
        }
    }
}

/// Also counts the CPU time between a subject's slices. Deferred work would otherwise be free.
#[derive(Default)]
struct ResourceMeter {
    processes: Vec<u32>,
    cpu_seconds_before: Vec<f64>,
    slices: u64,
    time_in_slices: Duration,
    operations: u64,
    resident_bytes_sum: u64,
    latencies: Vec<Duration>,
}

impl ResourceMeter {
    fn start(processes: Vec<u32>) -> Result<Self> {
        let cpu_seconds = processes.iter().copied().map(processor_seconds);
        Ok(Self {
            cpu_seconds_before: cpu_seconds.collect::<Result<_>>()?,
            processes,
            ..Self::default()
        })
    }

    async fn run_slice(&mut self, subject: &mut impl BenchmarkSubject) -> Result<()> {
        let started = Instant::now();
        self.operations += subject.run_slice().await?;
        self.time_in_slices += started.elapsed();
        self.slices += 1;

        self.latencies.extend(subject.take_latencies());
        for &process in &self.processes {
            self.resident_bytes_sum += ResidentMemory::of(process)?.bytes;
        }
        Ok(())
    }

    fn cost(self) -> Result<MeasuredCost> {
        let operations = self.operations as f64;
        let mut cpu_seconds_by_process = Vec::new();
        for (&process, before) in self.processes.iter().zip(self.cpu_seconds_before) {
            cpu_seconds_by_process.push((processor_seconds(process)? - before) / operations);
        }
        ensure!(
            cpu_seconds_by_process.iter().any(|&seconds| seconds > 0.0),
            "the process has used no CPU time; a script must start its program with `exec`"
        );

        let latencies = self.latencies.iter().map(Duration::as_secs_f64);
        Ok(MeasuredCost {
            cpu_seconds_by_process,
            operations_per_second: operations / self.time_in_slices.as_secs_f64(),
            resident_bytes: self.resident_bytes_sum as f64 / self.slices as f64,
            latency_seconds: Quantiles::of(latencies.collect()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// A slice's latency is its number among the slices of all subjects, in seconds.
    struct OrderRecordingSubject<'a>(&'a str, &'a RefCell<String>);

    impl BenchmarkSubject for OrderRecordingSubject<'_> {
        fn process_ids(&self) -> Result<Vec<u32>> {
            Ok(vec![std::process::id()])
        }

        async fn run_slice(&mut self) -> Result<u64> {
            self.1.borrow_mut().push_str(self.0);
            // Makes the kernel update this process's CPU clock.
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(1)
        }

        fn take_latencies(&mut self) -> Vec<Duration> {
            vec![Duration::from_secs(self.1.borrow().len() as u64)]
        }
    }

    #[tokio::test]
    async fn measurement_alternates_the_order_of_sides_and_skips_the_warm_up() {
        let order = RefCell::default();
        let mut sides = ["A", "B", "C"].map(|name| NamedSubject {
            name: name.to_owned(),
            subject: OrderRecordingSubject(name, &order),
        });

        let costs = measure(&mut sides, Duration::ZERO).await.unwrap();

        assert_eq!(order.take(), "ABCCBAABCCBA");
        let first_slices = costs.iter().map(|cost| cost.latency_seconds.at(0.0));
        assert_eq!(Vec::from_iter(first_slices), [7.0, 8.0, 9.0]);
    }
}
