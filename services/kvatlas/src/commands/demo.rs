//! `kvatlas demo`: recorded vLLM servers, checked against their own figures.
//!
//! The recordings are played byte for byte, over real sockets, into a standalone in this process.
//! Before each recorded request, exactly the messages that preceded it are published. The scorer's
//! prediction over gRPC must then equal what vLLM reported for that request.

mod plan;
mod player;
mod recording;
mod report;
mod request;
mod serve;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use common_server::config::ListenAddress;
use common_server::drain::{ServeError, cancel_on_signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::player::Player;
use self::recording::Recording;
use self::report::DemoReport;
use crate::commands::progress::Progress;
use crate::config::Config;
use crate::config::cli::DemoArgs;
use crate::roles::Process;
use crate::roles::standalone::{self, Addresses, FrontEnd};

pub(crate) async fn run(args: &DemoArgs) -> Result<()> {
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
    match &args.serve {
        Some(address) => serve_page(address, scenarios, folder).await,
        None => compare(args, &scenarios, folder).await,
    }
}

/// Plays each recording once. Fails if any prediction differs.
#[expect(clippy::print_stdout, reason = "the table is this command's output")]
async fn compare(args: &DemoArgs, scenarios: &[Scenario], folder: &Path) -> Result<()> {
    let standalone = RunningStandalone::start(&plan::config(scenarios, folder)).await?;
    let addresses = &standalone.addresses;
    if !args.json {
        println!(
            "standalone: events {}  gRPC {}  HTTP {}  profile {}\n",
            addresses.events, addresses.grpc_url, addresses.http_url, args.profile
        );
    }

    let mut report = DemoReport::new(args);
    for (number, scenario) in (1..).zip(scenarios) {
        let mut player = Player::start(addresses, scenario).await?;
        let tag = &scenario.recording.tag;
        let progress = Progress::of(format!("playing {tag}, {number} of {}", scenarios.len()));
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

/// Plays the recordings until a signal arrives, and serves the operators' page at `address`.
#[expect(
    clippy::print_stdout,
    reason = "the page's URL is this command's output"
)]
async fn serve_page(address: &str, mut scenarios: Vec<Scenario>, folder: &Path) -> Result<()> {
    ensure!(
        !scenarios.is_empty(),
        "no recording in {} matches",
        folder.display()
    );

    let mut config = plan::config(&scenarios, folder);
    config.scorer.http = match address.trim().parse() {
        Ok(port) => ListenAddress::loopback(port),
        Err(_) => serde_json::from_value(address.into()).context("--serve")?,
    };
    serve::start_engines(&mut scenarios, &mut config).await?;
    let standalone = RunningStandalone::start(&config).await?;
    cancel_on_signal(standalone.draining.clone())?;

    // Browsers do not open the address that stands for every interface.
    let page = standalone
        .addresses
        .http_url
        .replace("//[::]:", "//localhost:")
        .replace("//0.0.0.0:", "//localhost:");
    let count = scenarios.len();
    println!("Playing {count} recorded vLLM servers. Open {page} in a browser. Ctrl-C ends it.");

    let playing = Box::pin(serve::play(&standalone.addresses, &scenarios));
    let played = standalone.draining.run_until_cancelled(playing).await;
    standalone.stop().await?;
    played.unwrap_or(Ok(()))
}

/// The standalone in this process.
struct RunningStandalone {
    addresses: Addresses,
    draining: CancellationToken,
    roles: JoinHandle<Result<(), ServeError>>,
}

impl RunningStandalone {
    async fn start(config: &Config) -> Result<Self> {
        let mut process = Process::new();
        let addresses = Box::pin(standalone::start_all(
            config,
            &mut process,
            FrontEnd::ExtProc,
        ))
        .await?;
        Ok(Self {
            addresses,
            draining: process.draining,
            roles: tokio::spawn(process.roles.serve(config.drain_timeout.duration())),
        })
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
    /// Whether messages get the time at which they are played.
    is_live: bool,
}
