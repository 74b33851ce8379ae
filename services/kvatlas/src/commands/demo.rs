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

use anyhow::{Context as _, Result, bail, ensure};
use common_server::config::ListenAddress;
use common_server::drain::cancel_on_signal;
use tempfile::TempDir;

use self::player::Player;
use self::recording::Recording;
use self::report::DemoReport;
use crate::commands::progress::Progress;
use crate::config::cli::DemoArgs;
use crate::roles::Process;
use crate::roles::standalone::{self, FrontEnd};

/// Plays all recordings. Fails if any prediction differs.
#[expect(clippy::print_stdout, reason = "the table is this command's output")]
pub(crate) async fn run(args: &DemoArgs) -> Result<()> {
    let built_in = match &args.recordings {
        Some(_) => None,
        None => Some(recording::unpack()?),
    };
    let folder = built_in.as_ref().map(TempDir::path);
    let folder = folder
        .or(args.recordings.as_deref())
        .context("no recordings")?;
    let mut scenarios = plan::scenarios(args, folder)?;
    let mut config = plan::config(&scenarios, folder);
    if let Some(address) = &args.serve {
        ensure!(
            !scenarios.is_empty(),
            "no recording in {} matches",
            folder.display()
        );
        config.scorer.http = match address.trim().parse() {
            Ok(port) => ListenAddress::loopback(port),
            Err(_) => serde_json::from_value(address.as_str().into()).context("--serve")?,
        };
        serve::start_engines(&mut scenarios, &mut config).await?;
    }
    let mut process = Process::new();
    let standalone = Box::pin(standalone::start_all(
        &config,
        &mut process,
        FrontEnd::ExtProc,
    ))
    .await?;
    let serving = tokio::spawn(process.roles.serve(config.drain_timeout.duration()));
    if args.serve.is_some() {
        cancel_on_signal(process.draining.clone())?;
        let (count, page) = (scenarios.len(), &standalone.http_url);
        // Browsers do not open the address that stands for every interface.
        let page = page
            .replace("//[::]:", "//localhost:")
            .replace("//0.0.0.0:", "//localhost:");
        println!(
            "Playing {count} recorded vLLM servers. Open {page} in a browser. Ctrl-C ends it."
        );
        let playing = Box::pin(serve::play(&standalone, &scenarios));
        let played = process.draining.run_until_cancelled(playing).await;
        process.draining.cancel();
        serving.await.context("roles")?.context("drain")?;
        return played.unwrap_or(Ok(()));
    }
    if !args.json {
        println!(
            "standalone: events {}  gRPC {}  HTTP {}  profile {}\n",
            standalone.events, standalone.grpc_url, standalone.http_url, args.profile
        );
    }
    let mut report = DemoReport::new(args);
    for (at, scenario) in scenarios.iter().enumerate() {
        let mut player = Player::start(&standalone, scenario).await?;
        let (tag, number, count) = (&scenario.recording.tag, at + 1, scenarios.len());
        let played = format!("playing {tag}, {number} of {count}");
        let progress = Progress::of(played);
        let rows = player.play().await?;
        drop(progress);
        report.recording(scenario, &rows);
    }
    process.draining.cancel();
    serving.await.context("roles")?.context("drain")?;
    report.finish();
    if report.differing() > 0 {
        bail!(
            "{} predictions differ from vLLM's own figures",
            report.differing()
        );
    }
    if report.compared() == 0 {
        bail!(
            "nothing was compared: no recording in {} matches",
            folder.display()
        );
    }
    Ok(())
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
