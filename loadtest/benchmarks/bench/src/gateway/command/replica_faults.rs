//! Gateways and scorers die under load. No request may fail but those of the dead gateway, and
//! the live view must follow within two seconds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_testbed::{Metrics, Port, Signal, eventually};
use serde_json::json;
use tokio::time::sleep;

use crate::Report;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::{Fleet, MakeRequest, Programs, SteadyLoad, post, start_gateway, start_index};
use crate::usage::machine;

const GATEWAYS: usize = 4;
const CLIENTS: usize = 8;

/// The longest time for which the view may be wrong.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(2);

/// Scorers stay away for so long that the pauses between tries to join them are at their longest.
const OUTAGE: Duration = Duration::from_secs(6);

struct SurvivingGatewayCheck {
    /// The HTTP port of a gateway that survives everything.
    survivor: SocketAddr,
    report: Report,
}

pub(crate) async fn run(programs: &Programs) -> Result<Vec<Report>> {
    let mut scorers = [
        start_index(programs, MODEL).await?,
        start_index(programs, MODEL).await?,
    ];
    let fleet = Fleet::start(4, MODEL, &scorers[0], |config| config.speed = 1.0).await?;

    let addresses = [
        scorers[0].address(Port::Grpc),
        scorers[1].address(Port::Grpc),
    ];
    let mut gateways = Vec::new();
    let mut loads = Vec::new();
    for _ in 0..GATEWAYS {
        let engines = fleet.addresses();
        let gateway = start_gateway(&programs.kvatlas, &engines, &addresses, &[]).await?;
        loads.push(SteadyLoad::start(
            gateway.address(Port::Listen),
            CLIENTS,
            Duration::ZERO,
            &long_answers(),
        ));
        gateways.push(gateway);
    }

    let title = format!(
        "{GATEWAYS} gateways with {CLIENTS} streams each, 2 scorers ({})",
        machine()
    );
    let mut watch = SurvivingGatewayCheck {
        survivor: gateways[0].address(Port::Http),
        report: Report::new(title, &["event", "the view has followed after s"]),
    };
    watch.hears(3).await?;

    gateways[3].kill().await?;
    watch.follows("a gateway is killed", 2).await?;
    gateways[2].signal(Signal::STOP)?;
    watch.follows("a gateway freezes", 1).await?;
    loads.truncate(2);

    // One of the two scorers has carried the news.
    for scorer in &mut scorers {
        scorer.kill().await?;
        watch.stays_whole("a scorer is killed").await?;
        scorer.start().await?;
        sleep(FOLLOWS_WITHIN).await;
    }

    for scorer in &mut scorers {
        scorer.kill().await?;
    }
    watch.follows("all scorers are killed", 0).await?;
    sleep(OUTAGE).await;
    scorers[1].start().await?;
    watch.follows("a scorer returns", 1).await?;

    for load in loads {
        let observed = load.end().await;
        let failed = observed
            .iter()
            .filter(|request| request.status != 200 || request.error.is_some());
        let failed = failed.count();
        watch.report.check(failed == 0, || {
            format!("{failed} of {} requests have failed", observed.len())
        });
    }
    Ok(vec![watch.report])
}

fn long_answers() -> MakeRequest {
    Arc::new(|_| {
        let messages = json!([{"role": "user", "content": text(200, rand::random())}]);
        let body = json!({"model": MODEL, "max_tokens": 100, "stream": true, "messages": messages});
        (post(HOST, CHAT, &body), None)
    })
}

impl SurvivingGatewayCheck {
    /// Whether the survivor counts the requests of so many other gateways. A client may be between two.
    async fn counts(&self, gateways: usize) -> Result<bool> {
        let metrics = Metrics::read(self.survivor).await?;
        let pickers = metrics.sum("kvatlas_epp_other_pickers", &[]) as usize;
        let requests = metrics.sum("kvatlas_epp_other_pickers_requests", &[]) as usize;
        Ok(pickers == gateways && requests.div_ceil(CLIENTS) == gateways)
    }

    async fn hears(&self, gateways: usize) -> Result<()> {
        let what = format!("the requests of {gateways} other gateways");
        eventually(&what, async || {
            Ok(self.counts(gateways).await?.then_some(()))
        })
        .await
    }

    async fn follows(&mut self, event: &str, gateways: usize) -> Result<()> {
        let began = Instant::now();
        self.hears(gateways).await?;
        self.note(event, began.elapsed());
        Ok(())
    }

    /// Notes when the view was last wrong.
    async fn stays_whole(&mut self, event: &str) -> Result<()> {
        let began = Instant::now();
        let mut wrong_until = Duration::ZERO;
        while began.elapsed() < 2 * FOLLOWS_WITHIN {
            if !self.counts(1).await? {
                wrong_until = began.elapsed();
            }
            sleep(Duration::from_millis(25)).await;
        }
        self.note(event, wrong_until);
        Ok(())
    }

    fn note(&mut self, event: &str, time: Duration) {
        self.report
            .row([event.to_owned(), format!("{:.2}", time.as_secs_f64())]);
        self.report.check(time <= FOLLOWS_WITHIN, || {
            format!("{event}: the view was wrong for {time:.2?}")
        });
    }
}
