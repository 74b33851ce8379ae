//! The page for operators in a real Chromium: how soon it shows a fleet, and what serving it costs.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use common_live::{LiveViewMember, ScorerAddresses};
use loadtest_engines::{Feed, Prompt, payload};
use loadtest_testbed::{Port, eventually};
use proto_api::v1::{ConsideredEndpoint, Decision, DecisionResult};
use simulator::unix_time;
use tempfile::tempdir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::Report;
use crate::publishers::now_micros;
use crate::store::Deployment;
use crate::usage::{machine, processor_seconds};

const MODEL: &str = "Qwen/Qwen3-32B";

/// Blocks that one engine holds, and those of them that its neighbours hold too.
const BLOCKS: u32 = 1000;
const SHARED_BLOCKS: u32 = 100;

/// Engines that share blocks.
const NEIGHBOURS: usize = 40;

/// How long Chromium may take to show the page.
const LIMIT: Duration = Duration::from_secs(60);

const WINDOW: &str = "--window-size=1280,800";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Simulated engines, each with 1,000 blocks.
    #[arg(long, default_value_t = 1000)]
    engines: usize,
    /// Times that the page is opened.
    #[arg(long, default_value_t = 5)]
    loads: usize,
    /// Seconds over which processor time is measured, with the page open and without.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
}

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let deployment = Deployment::standalone(kvatlas).await?;
    let mut engines = Vec::new();
    for number in 0..args.engines {
        engines.push(engine(&deployment.events, number).await?);
    }
    report_decisions(&deployment, &engines).await?;
    wait_for_blocks(&deployment, engines.len()).await?;
    let url = deployment.scorer().url(Port::Http) + "/";
    let columns = ["engines", "load ms", "page open %", "no page %"];
    let title = format!("The page for operators ({})", machine());
    let mut report = Report::new(title, &columns);
    let mut loads = Vec::new();
    for _ in 0..args.loads {
        loads.push(Browser::open(&url).await?.shown_after);
    }
    loads.sort_unstable();
    let time = Duration::from_secs(args.seconds);
    let browser = Browser::open(&url).await?;
    let open = processor_share(&deployment, time).await?;
    drop(browser);
    let closed = processor_share(&deployment, time).await?;
    let median = loads[loads.len() / 2];
    report.row([
        args.engines.to_string(),
        median.to_string(),
        format!("{open:.2}"),
        format!("{closed:.2}"),
    ]);
    Ok(vec![report])
}

/// An engine with a full cache.
async fn engine(subscriber: &str, number: usize) -> Result<Feed> {
    let mut feed = Feed::connect(subscriber, number, MODEL).await?;
    let own = u32::try_from(number)?;
    let shared = u32::MAX - u32::try_from(number / NEIGHBOURS)?;
    for (prompt, blocks) in [(own, BLOCKS - SHARED_BLOCKS), (shared, SHARED_BLOCKS)] {
        let prompt = Prompt::unique(prompt, blocks);
        let hashes = prompt.hashes();
        let stored = prompt.stored(&hashes, 0..hashes.len());
        let made = payload(unix_time().as_secs_f64(), &[stored])?;
        feed.publish(made.into()).await?;
    }
    Ok(feed)
}

/// Reports made-up decisions, as pickers would.
async fn report_decisions(deployment: &Deployment, engines: &[Feed]) -> Result<()> {
    let scorers = [deployment.scorer().url(Port::Grpc).replace("http://", "")];
    let scorers = ScorerAddresses::follow(&scorers, Default::default(), None, Default::default());
    let member = LiveViewMember::start("picker".to_owned(), None, Some(scorers));
    let joining = async {
        while !member.is_joined() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(10), joining)
        .await
        .context("a stream to the scorer")?;

    let address = |at: usize| engines[at % engines.len()].address.clone();
    let decisions = (1..200_usize).map(|number| {
        let prompt_tokens = 4000 + (number * 7919 % 9000) as u32;
        let cached = prompt_tokens * (number % 10) as u32 / 10 / 16 * 16;
        let considered = (0..8_u8).map(|other| ConsideredEndpoint {
            address: address(number * 37 + usize::from(other)),
            cached_tokens: if other == 0 { cached } else { 0 },
            wait: 0.01 * f32::from(other),
            compute: 0.08 + 0.1 * f32::from(other),
            decode: 0.2,
            ..Default::default()
        });
        let decision = Decision {
            number: number as u64,
            request_id: format!("{:08x}", number * 2_654_435_761 % (1 << 32)),
            picker: format!("picker-{}", number % 3),
            decided_at_ms: now_micros() / 1000 - number as u64 * 50,
            model: MODEL.to_owned(),
            mode: "tracking".to_owned(),
            reason: if cached > 0 { "prefix" } else { "load" }.to_owned(),
            prompt_tokens,
            decision_us: 900,
            eligible: engines.len() as u32,
            endpoints: considered.collect(),
            result: Some(DecisionResult {
                served_by: address(number * 37),
                status: Some(200),
                complete: true,
                predicted_tokens: Some(cached),
                cached_tokens: Some(u64::from(cached)),
                ..Default::default()
            }),
            ..Default::default()
        };
        decision.encoded()
    });
    member.report(&decisions.collect::<Vec<_>>(), None);
    member.leave().await;
    Ok(())
}

async fn wait_for_blocks(deployment: &Deployment, engines: usize) -> Result<()> {
    let held = (engines * BLOCKS as usize) as u64;
    eventually("all blocks in the index", async || {
        let stats = deployment.scorer().get_json("/v1/stats").await?;
        Ok((stats["memberships"] == held).then_some(()))
    })
    .await
}

/// Processor time of the process that serves the page, in percent of a core.
async fn processor_share(deployment: &Deployment, time: Duration) -> Result<f64> {
    let process = deployment.scorer().id()?;
    let before = processor_seconds(process)?;
    sleep(time).await;
    let used = processor_seconds(process)? - before;
    Ok(100.0 * used / time.as_secs_f64())
}

/// A Chromium that reaches only 127.0.0.1.
fn chromium(profile: &Path) -> Command {
    let mut command = Command::new("chromium");
    command
        .args(["--headless=new", "--no-sandbox", "--disable-dev-shm-usage"])
        .args(["--no-first-run", "--disable-background-networking"])
        .args(["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"])
        .args(["--no-proxy-server", "--hide-scrollbars", WINDOW])
        .arg(format!("--user-data-dir={}", profile.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    command
}

/// A browser that shows the page until it is dropped.
struct Browser {
    /// Milliseconds from the beginning of the navigation.
    shown_after: u64,
    _process: Child,
    _profile: tempfile::TempDir,
}

impl Browser {
    async fn open(url: &str) -> Result<Self> {
        let profile = tempdir()?;
        // Redirect after a pause, so that the browser's start is not measured.
        let start = profile.path().join("start.html");
        let redirect = format!("<meta http-equiv=refresh content='2;url={url}'>");
        fs::write(&start, redirect)?;
        let mut process = chromium(profile.path())
            .arg("--enable-logging=stderr")
            .arg(&start)
            .stderr(Stdio::piped())
            .spawn()
            .context("chromium is not installed")?;
        let log = process.stderr.take().context("no log")?;
        let mut lines = BufReader::new(log).lines();
        let shown = async {
            while let Some(line) = lines.next_line().await? {
                // What the page writes to its console.
                if let Some((_, rest)) = line.split_once("shown after ") {
                    let millis = rest.split(' ').next().unwrap_or_default();
                    return Ok(millis.parse()?);
                }
            }
            anyhow::bail!("chromium ended before it showed the page")
        };
        let shown_after = timeout(LIMIT, shown).await.context("no page")??;
        // The pipe must not fill.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(Self {
            shown_after,
            _process: process,
            _profile: profile,
        })
    }
}
