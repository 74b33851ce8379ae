//! Measures the bandwidth that a peer needs to follow one large cluster's cached prefixes. It counts
//! TLS records in both directions, without TCP and IP headers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{Port, Role, Server, Testbed, eventually};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::Report;
use crate::gateway::Programs;
use crate::gateway::index::start_engines;
use crate::publishers::{MessageMix, PublisherFleet};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Publishers of the large cluster.
    #[arg(long, default_value_t = 1_000)]
    endpoints: usize,
    /// New blocks a second. As many are evicted.
    #[arg(long, default_value_t = 175_000.0)]
    blocks: f64,
    #[arg(long, default_value_t = 50)]
    models: usize,
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

/// A key then outlives several reads, as in a real cache.
const PROMPTS_HELD: usize = 16;

const LINK: LinkQuality = LinkQuality::Narrow {
    delay: Duration::from_millis(20),
    megabits: 100,
};

async fn start(bed: &Testbed, name: &str, role: Role, settings: Value) -> Result<Server> {
    let mut gateway = bed.server(name, role).await?;
    gateway
        .variable("SSL_CERT_FILE", bed.folder().join("tls.crt").display())
        .variable("HF_HUB_OFFLINE", 1);
    gateway.set(settings).start().await?;
    Ok(gateway)
}

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let bed = Testbed::new(&programs.kvatlas)?;
    let folder = bed.folder();
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let key = format!("sk-{:048}", 0);
    std::fs::write(folder.join("tls.crt"), made.cert.pem())?;
    std::fs::write(folder.join("tls.key"), made.signing_key.serialize_pem())?;
    std::fs::write(folder.join("keys"), format!("{key} peer=other"))?;
    std::fs::write(folder.join("key"), key)?;
    let model = |number| format!("Qwen/Qwen3-Coder-{number}B-A3B-Instruct");
    let engines = start_engines(1, "", |config| {
        config.models = (0..args.models.max(1)).map(model).collect();
    });
    let engines = engines.await?;
    let large = json!({
        "gateway": {"certificates": folder, "keys": folder.join("keys")},
        "epp": {"endpoints": [engines[0].address()]},
    });
    let large = start(&bed, "large", Role::Gateway, large).await?;
    let (_quality, link) = watch::channel(LINK);
    let follower = async |name: &str, role: Role, scorers: Vec<SocketAddr>| {
        let link = link.clone();
        let proxy = Proxy::start(0, large.address(Port::Listen), move |_| link.clone()).await?;
        let url = format!("https://{}", proxy.address());
        let peers = json!([{"name": "large", "url": url, "key_file": folder.join("key")}]);
        let settings = json!({"epp": {"peers": peers, "scorers": scorers}});
        anyhow::Ok((start(&bed, name, role, settings).await?, proxy))
    };
    let (both, link_of_both) = follower("both", Role::Gateway, Vec::new()).await?;
    let (_thin, link_of_gateway) = follower(
        "thin",
        Role::GatewayWithoutIndex,
        vec![both.address(Port::Grpc)],
    )
    .await?;

    let events = large.url(Port::Events);
    let fleet = PublisherFleet::with_new_prompts(
        &events,
        0..args.endpoints,
        1,
        PROMPTS_HELD,
        MessageMix::PREFILL_ONLY,
    );
    let mut fleet = fleet.await?;
    let held = fleet.memberships();
    fleet.send_while(|sent| sent < held).await?;
    let sampled = async || {
        let metrics = both.metrics().await?;
        anyhow::Ok(metrics.sum("kvatlas_scorer_peer_keys", &[]) as u64)
    };
    let is_whole = async || Ok((sampled().await? > held / 18).then_some(()));
    eventually("the sample", is_whole).await?;
    let (rate, time) = (2.0 * args.blocks, Duration::from_secs(args.seconds));
    fleet.send_paced(rate, time / 5, |_, _| {}).await?;
    let bytes = || [&link_of_both, &link_of_gateway].map(Proxy::bytes);
    let (before, began) = (bytes(), Instant::now());
    let sent = fleet.send_paced(rate, time, |_, _| {}).await?;
    let (after, seconds) = (bytes(), began.elapsed().as_secs_f64());
    let [of_both, load] = [0, 1].map(|at| (after[at] - before[at]) as f64 / 125e3 / seconds);

    let blocks = sent as f64 / 2.0 / seconds;
    let title = format!(
        "{} endpoints of {} models store and evict {blocks:.0} blocks a second; {} keys are sampled",
        args.endpoints,
        args.models,
        sampled().await?
    );
    let mut report = Report::new(title, &["reader", "Mbit/s"]);
    for (reader, megabits) in [("a scorer", of_both - load), ("a gateway", load)] {
        report.row([reader.to_owned(), format!("{megabits:.3}")]);
    }
    report.check(blocks > 0.95 * args.blocks, || {
        "the rate is not reached".to_owned()
    });
    report.check(of_both - load <= 2.0, || {
        "a scorer takes more than 2 Mbit/s".to_owned()
    });
    Ok(vec![report])
}
