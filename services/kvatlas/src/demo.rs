//! `kvatlas demo`: recorded vLLM servers, checked against their own figures.
//!
//! The recordings are played byte for byte, over real sockets, into a standalone in this process.
//! Before each recorded request, exactly the messages that preceded it are published. The scorer's
//! prediction over gRPC must then equal what vLLM reported for that request.
//!
//! With `--serve` the command [routes simulated traffic](serve) instead, and with `--replicated` it
//! [runs the index service](replicated).

mod chat_client;
mod conversation;
mod plan;
mod player;
mod recording;
mod replicated;
mod report;
mod request;
mod serve;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use common_server::access::{HostEntry, is_loopback};
use common_server::config::ListenAddress;
use common_server::drain::ServeError;
use services_commands::{DemoArgs, ProgressLine};
use services_config::Config;
use services_overview::RoundRobinComparison;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::player::Player;
use self::recording::Recording;
pub(crate) use self::replicated::end_with_demo;
use self::report::DemoReportPrinter;
use crate::roles::Process;
use crate::roles::standalone::{BoundAddresses, FrontEnd, Standalone};

/// The model that the simulated engines serve.
const MODEL: &str = "demo";

pub(crate) async fn run(args: &DemoArgs) -> Result<()> {
    if args.replicated {
        return Box::pin(replicated::run(args)).await;
    }
    if let Some(address) = &args.serve {
        return Box::pin(serve::run(args, address)).await;
    }

    // The built-in recordings stay on disk until this is dropped.
    let unpacked;
    let folder = match &args.recordings {
        Some(folder) => folder.as_path(),
        None => {
            unpacked = recording::unpack()?;
            unpacked.path()
        }
    };

    let scenarios = plan::scenarios(args, folder)?;
    compare(args, &scenarios, folder).await
}

/// Plays each recording once. Fails if any prediction differs.
#[expect(clippy::print_stdout, reason = "the table is this command's output")]
async fn compare(args: &DemoArgs, scenarios: &[Scenario], folder: &Path) -> Result<()> {
    let config = plan::config(scenarios, folder);
    let mut process = Process::new(&config);
    let built = Box::pin(Standalone::build(&config, &mut process, FrontEnd::ExtProc)).await?;
    let standalone = Box::pin(RunningStandalone::start(&config, process, built, None)).await;
    let addresses = &standalone.addresses;
    if !args.json {
        println!(
            "standalone: events {}  gRPC {}  HTTP {}  profile {}\n",
            addresses.events, addresses.grpc_url, addresses.http_url, args.profile
        );
    }

    let mut report = DemoReportPrinter::new(args);
    for (number, scenario) in (1..).zip(scenarios) {
        let mut player = Player::start(addresses, scenario).await?;
        let tag = &scenario.recording.tag;
        let progress = ProgressLine::of(format!("playing {tag}, {number} of {}", scenarios.len()));
        let rows = player.play().await?;
        drop(progress);
        report.add_recording(scenario, &rows);
    }
    standalone.stop().await?;

    report.finish();
    ensure!(
        report.differing() == 0,
        "{} predictions differ from vLLM's own figures",
        report.differing()
    );
    ensure!(
        report.compared() > 0,
        "nothing was compared: no recording in {} matches",
        folder.display()
    );
    Ok(())
}

/// Reads the value of `flag`, and checks that the address can be bound. A bare port is on loopback.
async fn free_address(flag: &'static str, text: &str) -> Result<ListenAddress> {
    let address = match text.trim().parse() {
        Ok(port) => ListenAddress::loopback(port),
        Err(_) => serde_json::from_value(text.into()).context(flag)?,
    };

    address
        .bind()
        .await
        .with_context(|| format!("give {flag} another address"))?;
    Ok(address)
}

/// A demo has no secrets. One that is told to listen beyond loopback, as in a container, admits everybody.
fn visitors(address: &ListenAddress) -> Vec<HostEntry> {
    let is_shared = !is_loopback(address.host());
    HostEntry::everybody().filter(|_| is_shared).collect()
}

/// The standalone in this process.
struct RunningStandalone {
    addresses: BoundAddresses,
    draining: CancellationToken,
    roles: JoinHandle<Result<(), ServeError>>,
}

impl RunningStandalone {
    async fn start(
        config: &Config,
        mut process: Process,
        standalone: Standalone,
        comparison: Option<Arc<RoundRobinComparison>>,
    ) -> Self {
        let addresses = Box::pin(standalone.spawn(&mut process, comparison)).await;
        Self {
            addresses,
            draining: process.draining,
            roles: tokio::spawn(process.roles.serve(config.drain_timeout.duration())),
        }
    }

    async fn stop(self) -> Result<()> {
        self.draining.cancel();
        self.roles.await.context("roles")?.context("drain")
    }
}

/// A recording, and the endpoint and model under which it is played.
pub(crate) struct Scenario {
    recording: Recording,
    address: String,
    model: String,
    /// Whether blocks are known by the engine's own hashes.
    by_engine_hash: bool,
}
