//! One tenant sends three times the engines' capacity. No request may be refused. With a limit on
//! that tenant, another tenant's answers must take less than a tenth longer than usual.
//!
//! The flood is 192 requests to two engines that each run 32 sequences at a time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadtest_testbed::Port;
use serde_json::json;
use tokio::task::JoinSet;

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::{Client, Fleet, Programs, post, start_gateway, start_index, with_header};
use crate::usage::machine;

const ENGINES: usize = 2;
const SEQUENCES: usize = 32;
const FLOOD: usize = 3 * ENGINES * SEQUENCES;

const TENANT_HEADER: &str = "x-llm-d-inference-fairness-id";
/// The tenants are named by [`TENANT_HEADER`].
const TRUST: &str = "epp.trust_clients=true";
const QUEUE: &str = "epp.flow_control.enabled=true";
const LIMIT: &str = "epp.flow_control.tenant_requests=16";

const COLUMNS: &[&str] = &["settings", "alone s", "beside the flood s", "the flood s"];

pub(crate) async fn run(programs: &Programs) -> Result<Vec<Report>> {
    let title = format!(
        "Mean time of an answer beside {FLOOD} requests of another tenant, {ENGINES} engines of \
         {SEQUENCES} sequences ({})",
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    for settings in [&[][..], &[QUEUE], &[QUEUE, LIMIT]] {
        let index = start_index(programs, MODEL).await?;
        let fleet = Fleet::start(ENGINES, MODEL, &index, |config| {
            config.speed = 1.0;
            config.engine.max_num_seqs = SEQUENCES;
        });
        let engines = fleet.await?;
        let (addresses, scorer) = (engines.addresses(), Some(index.address(Port::Grpc)));
        let with_trust = [settings, &[TRUST]].concat();
        let gateway = start_gateway(
            &programs.kvatlas,
            &addresses,
            scorer.as_slice(),
            &with_trust,
        )
        .await?;
        let steady = || {
            mean_seconds(
                gateway.address(Port::Listen),
                "steady",
                6,
                Duration::from_secs(1),
            )
        };
        let alone = steady().await?;
        let flood = mean_seconds(
            gateway.address(Port::Listen),
            "flood",
            FLOOD,
            Duration::ZERO,
        );
        let (beside, flood) = tokio::try_join!(steady(), flood)?;
        let times = [alone, beside, flood].map(|seconds| format!("{seconds:.2}"));
        report.row([settings.join(" ")].into_iter().chain(times));
        report.check(!settings.contains(&LIMIT) || beside < 1.1 * alone, || {
            format!("an answer takes {beside:.2} s beside the flood, {alone:.2} s alone")
        });
    }
    Ok(vec![report])
}

/// The mean latency of a tenant's short questions, with replies of 75 to 225 tokens.
async fn mean_seconds(
    gateway: SocketAddr,
    tenant: &str,
    requests: usize,
    pause: Duration,
) -> Result<f64> {
    let mut asking = JoinSet::new();
    for number in 0..requests {
        tokio::time::sleep(pause).await;
        let messages = [json!({"role": "user", "content": text(50, rand::random())})];
        let reply = 75 + number * 61 % 151;
        let body =
            json!({"model": MODEL, "max_tokens": reply, "stream": true, "messages": messages});
        let request = with_header(post(HOST, CHAT, &body), TENANT_HEADER, tenant);
        asking.spawn(async move {
            let began = Instant::now();
            let answer = Client::once(gateway, request).await?;
            ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
            Ok(began.elapsed().as_secs_f64())
        });
    }
    let seconds: Result<f64> = asking.join_all().await.into_iter().sum();
    Ok(seconds? / requests as f64)
}
