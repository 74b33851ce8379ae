//! Hostile clients and dying engines, beside streams that must go on.
//!
//! Every case lists its allowed statuses. Afterwards the picker must have released its streams,
//! files and memory.

mod bodies;
mod clients;
mod streams;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_testbed::{Port, ResidentMemory, eventually};

use self::streams::BackgroundStreams;
use crate::Report;
use crate::gateway::command::world::{EchoWorld, MODEL, raw, said};
use crate::gateway::{Programs, start_index};
use crate::usage::open_files;

/// How it is run.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Streams that go on beside everything.
    #[arg(long, default_value_t = 8)]
    streams: usize,
    /// How long these streams last at least.
    #[arg(long, default_value_t = 120)]
    stream_seconds: u64,
    /// Requests that are given up.
    #[arg(long, default_value_t = 3_000)]
    aborted: usize,
    /// Connections that send a byte now and then.
    #[arg(long, default_value_t = 200)]
    slow: usize,
    /// Answers whose engine dies.
    #[arg(long, default_value_t = 200)]
    dying: usize,
}

/// Memory that allocators may keep after a load, in bytes.
const MEMORY_KEPT: u64 = 256 << 20;

/// Files that may be open for other reasons: connections to scorers and engines.
const FILES_KEPT: usize = 16;

/// No request of any case may take longer.
const BOUND: Duration = Duration::from_secs(60);

/// The number of answers by status; 0 stands for a broken connection.
pub(crate) type Statuses = BTreeMap<u16, usize>;

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let index = start_index(programs, MODEL).await?;
    let scorer = index.address(Port::Grpc);
    let world = EchoWorld::start(programs, 3, index, scorer).await?;
    for _ in 0..200 {
        world.gateway.ask(raw(said("warm").to_string())).await?;
    }
    let before = PickerResourceUsage::of(&world).await?;
    let title = "Hostile requests beside streams that go on";
    let report = Report::new(title, &["case", "answers", "took ms"]);
    let streams = BackgroundStreams::start(&world, args.streams).await?;
    let mut cases = HostileCaseRunner { report, streams };
    for case in bodies::all() {
        cases
            .run(case.name, case.allowed, case.send(&world))
            .await?;
    }
    cases.clients(args, &world).await?;
    let (mut report, streams) = (cases.report, cases.streams);
    match streams.end(Duration::from_secs(args.stream_seconds)).await {
        Ok(events) => report.row([
            "streams beside it".to_owned(),
            format!("{events} events"),
            String::new(),
        ]),
        Err(error) => report.finding(format!("a stream beside it did not go on: {error:#}")),
    }
    let answer = world.gateway.ask(raw(said("after").to_string())).await?;
    report.check(answer.status == 200, || {
        format!("afterwards: {}", answer.status)
    });
    check_released(&world, before, &mut report).await?;
    if !report.is_clean() {
        let logs = world.gateway.keep_logs().display().to_string();
        report.finding(format!("logs are in {logs}"));
    }
    Ok(vec![report])
}

/// Runs the cases one after the other, while the streams go on.
struct HostileCaseRunner {
    report: Report,
    streams: BackgroundStreams,
}

impl HostileCaseRunner {
    async fn run(
        &mut self,
        name: &str,
        allowed: &[u16],
        case: impl Future<Output = Result<Statuses>>,
    ) -> Result<()> {
        let began = Instant::now();
        let statuses = case.await?;
        judge(&mut self.report, name, &statuses, allowed, began.elapsed());
        if let Some(error) = self.streams.broken() {
            self.report
                .finding(format!("{name}: a stream beside it ended: {error:#}"));
        }
        Ok(())
    }

    /// The cases in which a connection misbehaves, not a body.
    async fn clients(&mut self, args: &Args, world: &EchoWorld) -> Result<()> {
        let address = world.gateway.envoy.inference;
        let slow = clients::slow(address, args.slow);
        self.run("bytes now and then, then gone", &[0], slow)
            .await?;
        let aborted = clients::aborted(address, args.aborted);
        self.run("given up anywhere", &[0], aborted).await?;
        let half_closed = clients::half_closed(address, 100);
        self.run("half closed", &[0, 200], half_closed).await?;
        let dying = clients::dying(world, args.dying);
        self.run("engine dies in mid-answer", &[0], dying).await?;
        let tiny = clients::tiny_chunks(address, 8);
        self.run("a body byte by byte", &[200], tiny).await
    }
}

fn judge(report: &mut Report, name: &str, statuses: &Statuses, allowed: &[u16], took: Duration) {
    for (status, count) in statuses {
        report.check(allowed.contains(status), || {
            format!("{name}: {count} answers {status}; documented: {allowed:?}")
        });
    }
    report.check(!statuses.is_empty(), || format!("{name}: no answer"));
    report.check(took < BOUND * 4, || format!("{name}: {took:?}"));
    let answers = statuses.iter().map(|(status, count)| match status {
        0 => format!("cut: {count}"),
        status => format!("{status}: {count}"),
    });
    let answers: Vec<_> = answers.collect();
    let took = took.as_millis().to_string();
    report.row([name.to_owned(), answers.join(", "), took]);
}

/// The picker's resource usage.
#[derive(Debug, Clone, Copy)]
struct PickerResourceUsage {
    memory: u64,
    files: usize,
    streams: f64,
    buffered: f64,
}

impl PickerResourceUsage {
    async fn of(world: &EchoWorld) -> Result<Self> {
        let picker = &world.gateway.picker;
        let metrics = picker.metrics().await?;
        Ok(Self {
            memory: ResidentMemory::of(picker.id()?)?.bytes,
            files: open_files(picker.id()?)?,
            streams: metrics.sum("kvatlas_epp_streams_open", &[]),
            buffered: metrics.sum("kvatlas_epp_buffered_bytes", &[]),
        })
    }
}

/// Waits until the picker's resource usage is back at `before`; a finding if it never is.
async fn check_released(
    world: &EchoWorld,
    before: PickerResourceUsage,
    report: &mut Report,
) -> Result<()> {
    let mut last = before;
    let back = eventually("the picker's own again", async || {
        last = PickerResourceUsage::of(world).await?;
        let files = last.files <= before.files + FILES_KEPT;
        let idle = last.streams == 0.0 && last.buffered == 0.0;
        let memory = last.memory <= before.memory + MEMORY_KEPT;
        Ok((files && idle && memory).then_some(()))
    })
    .await;
    report.check(back.is_ok(), || {
        format!("the picker keeps what it took: before {before:?}, after {last:?}")
    });
    report.row([
        "picker before, after".to_owned(),
        format!(
            "{} -> {} MiB, {} -> {} files, {} streams",
            before.memory >> 20,
            last.memory >> 20,
            before.files,
            last.files,
            last.streams
        ),
        String::new(),
    ]);
    Ok(())
}
