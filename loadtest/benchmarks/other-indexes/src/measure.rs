//! Measures the speed and memory of one index implementation on one trace, in this process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use crate::allocator::live_bytes;
use crate::structures::BenchmarkedIndex;
use crate::trace::{Event, Trace};

/// Events that are made ready at once; they are gone again before memory is counted.
const CHUNK: usize = 10_000;
/// Events that the writer beside the lookups applies at once, and block events per second.
const STEP: usize = 20;
const WRITE_RATE: f64 = 500_000.0;
/// Lookups after the churn, and how long they go on beside the writer.
const LOOKUPS: usize = 20_000;
const BESIDE: Duration = Duration::from_secs(3);

pub(crate) struct IndexBenchmarkResults {
    /// Blocks per second.
    stores: f64,
    churn: f64,
    /// Median and p99 in nanoseconds: alone, and beside the writer.
    alone: [f64; 2],
    beside: [f64; 2],
    restart_ms: f64,
    bytes_per_membership: f64,
    exact: usize,
    asked: usize,
}

impl IndexBenchmarkResults {
    pub(crate) fn is_exact(&self) -> bool {
        self.exact == self.asked
    }
}

impl fmt::Display for IndexBenchmarkResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} | {:.2}", self.stores / 1e6, self.churn / 1e6)?;
        for nanos in self.alone.iter().chain(&self.beside) {
            write!(f, " | {:.2}", nanos / 1e3)?;
        }
        write!(
            f,
            " | {:.3} | {:.1}",
            self.restart_ms, self.bytes_per_membership
        )?;
        write!(f, " | {} of {}", self.exact, self.asked)
    }
}

/// Replays the trace to a new structure.
pub(crate) fn measure<S: BenchmarkedIndex>(trace: &Trace) -> IndexBenchmarkResults {
    let before = live_bytes();
    let mut subject = S::new(trace);
    let stores = replay(&mut subject, trace, &trace.load);
    let churn = replay(&mut subject, trace, &trace.churn);
    subject.rest();
    let bytes = live_bytes() - before;
    let mut reader = S::Reader::default();
    let exact = trace.questions.iter().filter(|question| {
        S::ask(&mut reader, trace.prompt(question));
        let mut answer = subject.answer(&mut reader);
        answer.sort_unstable();
        answer == question.answer
    });
    let exact = exact.count();
    let alone = lookups(&subject, trace, |count| count < LOOKUPS);
    let beside = beside(&mut subject, trace);
    let mut restarts: Vec<f64> = trace
        .restarts
        .iter()
        .map(|event| {
            let mut converted = Vec::new();
            subject.convert(trace, event, &mut converted);
            let started = Instant::now();
            subject.apply(converted);
            started.elapsed().as_secs_f64() * 1e3
        })
        .collect();
    restarts.sort_unstable_by(f64::total_cmp);
    IndexBenchmarkResults {
        stores,
        churn,
        alone,
        beside,
        restart_ms: restarts[restarts.len() / 2],
        bytes_per_membership: bytes as f64 / trace.memberships as f64,
        exact,
        asked: trace.questions.len(),
    }
}

fn convert<S: BenchmarkedIndex>(subject: &mut S, trace: &Trace, events: &[Event]) -> Vec<S::Event> {
    let mut converted = Vec::with_capacity(events.len());
    for event in events {
        subject.convert(trace, event, &mut converted);
    }
    converted
}

/// Block events per CPU second, conversion left out.
fn replay<S: BenchmarkedIndex>(subject: &mut S, trace: &Trace, events: &[Event]) -> f64 {
    let mut spent = Duration::ZERO;
    for chunk in events.chunks(CHUNK) {
        let converted = convert(subject, trace, chunk);
        let before = cpu_time();
        subject.apply(converted);
        spent += cpu_time() - before;
    }
    let blocks: u64 = events.iter().map(|event| event.act.blocks()).sum();
    blocks as f64 / spent.as_secs_f64()
}

/// The user and kernel time of all threads. Unlike a clock's time, it leaves out other processes.
#[expect(unsafe_code, reason = "the standard library has no CPU clock")]
fn cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes only to `time`.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0, "every process has a CPU clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Median and p99 of lookups, one after the other, while this holds of their number.
fn lookups<S: BenchmarkedIndex>(
    subject: &S,
    trace: &Trace,
    more: impl Fn(usize) -> bool,
) -> [f64; 2] {
    let mut reader = S::Reader::default();
    let mut times = Vec::new();
    for question in trace.questions.iter().cycle() {
        if !more(times.len()) {
            break;
        }
        S::ask(&mut reader, trace.prompt(question));
        let started = Instant::now();
        subject.look(&mut reader);
        times.push(started.elapsed().as_nanos() as f64);
    }
    times.sort_unstable_by(f64::total_cmp);
    [0.5, 0.99].map(|share| times[(times.len() as f64 * share) as usize])
}

/// Lookups while another thread writes at a fixed rate. All events are applied at the end.
fn beside<S: BenchmarkedIndex>(subject: &mut S, trace: &Trace) -> [f64; 2] {
    let steps = trace.beside.chunks(STEP).map(|step| {
        let blocks: u64 = step.iter().map(|event| event.act.blocks()).sum();
        (convert(subject, trace, step), blocks)
    });
    let steps: Vec<_> = steps.collect();
    let (subject, over) = (&*subject, AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            let (started, mut written) = (Instant::now(), 0);
            for (events, blocks) in steps {
                let due = Duration::from_secs_f64(written as f64 / WRITE_RATE);
                let early = due.saturating_sub(started.elapsed());
                if !over.load(Ordering::Relaxed) {
                    thread::sleep(early);
                }
                subject.apply(events);
                written += blocks;
            }
        });
        let started = Instant::now();
        let times = lookups(subject, trace, |_| started.elapsed() < BESIDE);
        over.store(true, Ordering::Relaxed);
        times
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::structures::{DynamoRadixAdapter, KvIndexAdapter, KvatlasIndex};
    use crate::workload::{Scenario, generate};

    #[test]
    fn every_compared_index_answers_exactly() {
        let trace = generate(&Scenario {
            endpoints: 12,
            block_size: 64,
            prompt: 4_096,
            memberships: 12_000,
            seed: 3,
        });

        let shared = |question: &&crate::trace::LookupCase| question.answer.len() > 3;
        assert!(trace.questions.iter().filter(shared).count() > 10);

        assert!(measure::<KvatlasIndex>(&trace).is_exact());
        assert!(measure::<KvIndexAdapter>(&trace).is_exact());
        assert!(measure::<DynamoRadixAdapter>(&trace).is_exact());
    }
}
