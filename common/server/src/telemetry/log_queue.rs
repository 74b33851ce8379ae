//! The queue between the threads that log and the one thread that writes the log.
//!
//! A thread that logs never waits for the output. While the output blocks or fails, the queue fills
//! up, and further lines are dropped and counted. The writer marks each such gap with a line.
//!
//! `tracing-appender` has a similar queue. It limits lines instead of bytes, marks no gaps, and would
//! drop audit lines as early as any other.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{mem, thread};

use parking_lot::{Condvar, Mutex};
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::audit::AUDIT;
use crate::finding::{Finding, FindingKind, FindingReporter, Level};
use crate::metrics::{Counter, Registry};

/// The name of the events that mark a gap.
const GAP: &str = "gap in the log";

/// `PIPE_BUF`. Up to this size, a write is not mixed with those of other processes on the same pipe.
const ATOMIC_WRITE_BYTES: usize = 4096;

/// The pause between two batches, so that a busy process does not wake the writer for each line. That
/// would cost a gateway several percent of a request's CPU time.
const BATCH_INTERVAL: Duration = Duration::from_millis(25);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A batch that takes longer than this shows that the output is stalled.
const STALL_TIME: Duration = Duration::from_millis(200);

/// How long the finding outlasts the last dropped line.
const FINDING_TTL: Duration = Duration::from_secs(60);

/// Clones share the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct LogQueue(Arc<SharedLogQueue>);

#[derive(Debug, Default)]
struct SharedLogQueue {
    state: Mutex<LogQueueState>,
    queued: Condvar,
    written: Condvar,
    dropped_lines: Counter,
    dropped_audit_lines: Counter,
}

#[derive(Debug, Default)]
struct LogQueueState {
    next: LogLineBatch,
    /// When the writer took the batch that it is writing.
    writing_since: Option<Instant>,
    /// Why the latest write failed.
    error: Option<io::ErrorKind>,
}

/// Whole lines, and the number of those that found no room after them.
#[derive(Debug, Default)]
struct LogLineBatch {
    text: Vec<u8>,
    dropped_lines: u64,
    dropped_audit_lines: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineKind {
    Routine,
    Problem,
    Audit,
    Gap,
}

impl LineKind {
    fn of(event: &Metadata<'_>) -> Self {
        if event.name() == GAP {
            Self::Gap
        } else if event.target() == AUDIT {
            Self::Audit
        } else if *event.level() <= tracing::Level::WARN {
            Self::Problem
        } else {
            Self::Routine
        }
    }

    /// The size of a batch from which such lines are dropped. At most two batches exist.
    fn limit_bytes(self) -> usize {
        match self {
            Self::Routine => 4 << 20,
            Self::Problem => 5 << 20,
            Self::Audit => 6 << 20,
            Self::Gap => usize::MAX,
        }
    }
}

impl LogQueue {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.declare_as(
            "kvatlas_log_dropped_lines",
            "Log lines that were dropped because standard error did not take them in time",
            self.0.dropped_lines.clone(),
        );
        registry.declare_as(
            "kvatlas_log_dropped_audit_lines",
            "Lines of the audit log among the dropped log lines",
            self.0.dropped_audit_lines.clone(),
        );
    }

    /// The writer's thread.
    pub(super) fn write_forever(&self, mut output: impl Write) {
        loop {
            self.write_batch(&mut output);
            thread::sleep(BATCH_INTERVAL);
        }
    }

    /// Waits until all lines are written, for at most `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut LogQueueState| {
            let has_lines = state.writing_since.is_some() || !state.next.text.is_empty();
            has_lines && state.error != Some(io::ErrorKind::BrokenPipe)
        };

        let mut state = self.0.state.lock();
        self.0.written.wait_while_for(&mut state, is_busy, timeout);
    }

    /// Flushes for a moment, and not at all if the output is stalled.
    pub(super) fn flush_unless_stalled(&self) {
        let writing_since = self.0.state.lock().writing_since;
        let writing_for = writing_since.map_or(Duration::ZERO, |since| since.elapsed());
        self.flush(STALL_TIME.saturating_sub(writing_for));
    }

    /// Keeps a finding while lines are dropped. The writer cannot, because it is blocked then.
    pub(super) async fn report_drops(self) {
        let findings = FindingReporter::default();
        let mut reported = 0;
        let mut reported_at = tokio::time::Instant::now();

        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;

            let dropped = self.0.dropped_lines.get();
            if dropped > reported {
                findings.set(vec![self.finding(dropped)]);
                reported = dropped;
                reported_at = tokio::time::Instant::now();
            } else if reported_at.elapsed() >= FINDING_TTL {
                findings.clear();
            }
        }
    }

    fn finding(&self, dropped: u64) -> Finding {
        let audit = self.0.dropped_audit_lines.get();
        let cause = match self.0.state.lock().error {
            Some(error) => format!("standard error cannot be written ({error})"),
            None => "standard error is not read fast enough".to_owned(),
        };

        Finding {
            level: Level::Warning,
            kind: FindingKind::LogDropped,
            subject: "log".to_owned(),
            seen: format!(
                "{cause}; {dropped} lines were dropped since the start, {audit} of them audit lines"
            ),
            expected: "every line is written".to_owned(),
            fix: "check the log collector and its disk, or log less with --log-level \
                     warn,kvatlas_audit=info"
                .to_owned(),
        }
    }

    fn push(&self, kind: LineKind, line: &[u8]) {
        let mut state = self.0.state.lock();
        let batch = &mut state.next;

        if batch.text.len() >= kind.limit_bytes() {
            batch.dropped_lines += 1;
            self.0.dropped_lines.inc();
            if kind == LineKind::Audit {
                batch.dropped_audit_lines += 1;
                self.0.dropped_audit_lines.inc();
            }
            return;
        }

        if kind == LineKind::Gap {
            // The gap is at the end of the previous batch.
            batch.text = [line, batch.text.as_slice()].concat();
        } else {
            batch.text.extend_from_slice(line);
        }
        drop(state);
        self.0.queued.notify_one();
    }

    /// Waits for lines, and writes all that are queued.
    pub(super) fn write_batch(&self, output: &mut impl Write) {
        let batch = self.take_batch();

        let mut rest = batch.text.as_slice();
        while !rest.is_empty() {
            let result = output.write(first_lines(rest));
            self.0.state.lock().error = result.as_ref().err().map(io::Error::kind);

            if let Ok(written @ 1..) = result {
                rest = &rest[written..];
            } else {
                self.0.written.notify_all();
                thread::sleep(RETRY_INTERVAL);
            }
        }

        batch.mark_gap();
        self.0.state.lock().writing_since = None;
        self.0.written.notify_all();
    }

    fn take_batch(&self) -> LogLineBatch {
        let mut state = self.0.state.lock();
        while state.next.text.is_empty() {
            self.0.queued.wait(&mut state);
        }

        state.writing_since = Some(Instant::now());
        mem::take(&mut state.next)
    }
}

impl LogLineBatch {
    fn mark_gap(&self) {
        if self.dropped_lines > 0 {
            tracing::event!(
                name: GAP,
                tracing::Level::WARN,
                lines = self.dropped_lines,
                "log lines are missing before this one: standard error did not take them in time"
            );
        }
        if self.dropped_audit_lines > 0 {
            tracing::event!(
                name: GAP,
                target: AUDIT,
                tracing::Level::WARN,
                lines = self.dropped_audit_lines,
                "audit lines are missing before this one: standard error did not take them in time"
            );
        }
    }
}

/// As many whole lines as fit into an atomic write, and at least one.
fn first_lines(text: &[u8]) -> &[u8] {
    let is_line_end = |byte: &u8| *byte == b'\n';
    let fitting = &text[..text.len().min(ATOMIC_WRITE_BYTES)];
    let end = fitting.iter().rposition(is_line_end);

    match end.or_else(|| text.iter().position(is_line_end)) {
        Some(end) => &text[..=end],
        None => text,
    }
}

/// Queues one event, which the formatter hands over in a single write.
pub(super) struct QueueWriter<'a> {
    queue: &'a LogQueue,
    kind: LineKind,
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = QueueWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        let kind = LineKind::Routine;
        QueueWriter { queue: self, kind }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        let kind = LineKind::of(event);
        QueueWriter { queue: self, kind }
    }
}

impl Write for QueueWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.push(self.kind, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
