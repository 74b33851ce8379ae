//! `kvatlas demo --serve`: the same simulated chats under KVAtlas and under round robin.
//!
//! ```text
//!          ┌─▶ gateway ─────▶ simulated engines ─▶ KV events, to the gateway
//!  users ──┤
//!          └─▶ round robin ─▶ as many simulated engines
//! ```
//!
//! The gateway is the real one with its default policy. Both fleets begin with the same caches, get each
//! request at the same moment, and have the same [`incidents`].

mod fleets;
mod incidents;
mod users;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use common_server::config::ListenAddress;
use common_server::drain::cancel_on_signal;
use services_commands::{DemoArgs, ProgressLine};
use services_config::{Config, ModelSection, Role};
use services_overview::RoundRobinComparison;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::fleets::ComparedEngineFleets;
use self::users::Users;
use super::{MODEL, RunningStandalone, free_address, plan, recording, visitors};
use crate::roles::standalone::{FrontEnd, Standalone};
use crate::roles::{Process, tune_system};

/// The users chat for this long before the dashboard is announced, so that it opens with a history.
const HEAD_START: Duration = Duration::from_secs(3);

/// Runs until a signal arrives. The dashboard is at `address`.
pub(super) async fn run(args: &DemoArgs, address: &str) -> Result<()> {
    warn_of_unused_flags(args);
    tune_system(Role::Gateway);

    let interrupted = CancellationToken::new();
    cancel_on_signal(interrupted.clone())?;

    // The engines and the gateway use the recordings' tokenizer.
    let recordings = recording::unpack()?;
    let model_files = recordings.path().join("model");
    let mut config = gateway_config(args, address, &model_files).await?;

    let progress = ProgressLine::of("starting the simulated engines".to_owned());
    let fleets = ComparedEngineFleets::start(&model_files).await?;
    let users = Users::with_cached_histories(&fleets).await?;
    config.epp.endpoints = fleets.gateway_endpoints();

    // The dashboard's history begins with the process, so the caches are filled first.
    let mut process = Process::new(&config);
    let built = Box::pin(Standalone::build(&config, &mut process, FrontEnd::Gateway)).await?;
    let listen = built.addresses.listen.as_deref();
    let base_url = local_url(listen.context("the demo has no gateway")?);
    let pool = built.pool_admin().context("the demo has no pool")?;

    let curl = curl_command(&base_url);
    let comparison = Arc::new(RoundRobinComparison::new(curl.clone()));
    let starting = RunningStandalone::start(&config, process, built, Some(Arc::clone(&comparison)));
    let gateway = Box::pin(starting).await;

    // The gateway's start would be a gap at the beginning of the charts.
    comparison.start_clock();
    let show = async {
        sleep(HEAD_START).await;
        drop(progress);
        print_welcome(&local_url(&gateway.addresses.http_url), &curl);
        incidents::repeat(&fleets, &pool, &comparison).await;
    };

    tokio::select! {
        () = interrupted.cancelled() => {}
        () = gateway.draining.cancelled() => {}
        () = users.chat(&base_url, &fleets, &comparison) => {}
        () = show => {}
    }
    gateway.stop().await
}

#[expect(clippy::print_stderr, reason = "a warning for the user")]
fn warn_of_unused_flags(args: &DemoArgs) {
    if args.recordings.is_some() || args.only.is_some() || args.profile != "content" {
        eprintln!(
            "kvatlas: --recordings, --only and --profile have no effect with --serve, which plays no recordings"
        );
    }
}

/// A configuration that lacks only the endpoints.
async fn gateway_config(args: &DemoArgs, dashboard: &str, model_files: &Path) -> Result<Config> {
    let mut config = plan::on_free_ports();
    config.models.push(ModelSection {
        name: MODEL.to_owned(),
        source: Some(model_files.display().to_string()),
        ..ModelSection::default()
    });

    // No load balancer has to notice the end, and no response is worth waiting for.
    config.gateway.drain_delay = Duration::ZERO;
    config.gateway.drain_timeout = Duration::from_secs(1);

    config.scorer.http = free_address("--serve", dashboard).await?;
    config.access.networks.api = Some(visitors(&config.scorer.http));
    config.gateway.http = match &args.listen {
        Some(address) => free_address("--listen", address).await?,
        None => beside(&config.scorer.http, config.gateway.http.port()).await?,
    };

    // Commands such as `kvatlas score` then find the demo without a flag.
    let usual = Config::default().scorer;
    if config.scorer.http.port() == usual.http.port() {
        config.scorer.grpc = beside(&config.scorer.grpc, usual.grpc.port()).await?;
    }
    Ok(config)
}

/// The host of `other` with `port`, or with any port if that one is in use.
async fn beside(other: &ListenAddress, port: u16) -> Result<ListenAddress> {
    // While the other port is held here, `port` cannot be the same one.
    let _held = other.bind().await?;

    let wanted = other.with_port(port);
    Ok(match wanted.bind().await {
        Ok(_) => wanted,
        Err(_) => other.with_port(0),
    })
}

/// Browsers do not open the address that stands for every interface.
fn local_url(url: &str) -> String {
    url.replace("//[::]:", "//127.0.0.1:")
        .replace("//0.0.0.0:", "//127.0.0.1:")
}

/// The prompt has to fill several blocks, because only whole blocks are cached.
fn curl_command(base_url: &str) -> String {
    format!(
        r#"curl {base_url}/completions -H 'content-type: application/json' -H 'x-request-id: mine' \
  -d '{{"model": "{MODEL}", "max_tokens": 8, "prompt": "'"$(seq -s ' ' 300)"'"}}'"#
    )
}

#[expect(
    clippy::print_stdout,
    reason = "the instructions are this command's output"
)]
fn print_welcome(dashboard_url: &str, curl: &str) {
    let users = users::COUNT;
    let engines = fleets::ENGINES;
    println!(
        "\
Open {dashboard_url} in a browser. Ctrl-C ends the demo.

KVAtlas is routing the chats of {users} simulated users to {engines} simulated vLLM engines.
The dashboard compares it with round robin, which sends the same requests to {engines} other engines.

Send a request of your own twice. The second response counts most of the prompt as cached_tokens:

{curl}

Then see why it went to its engine: {dashboard_url}/#requests?id=mine
"
    );
}
