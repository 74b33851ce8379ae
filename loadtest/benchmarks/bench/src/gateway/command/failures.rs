//! Scorer, manifests, engines and picker fail one after the other, under steady load.
//!
//! A request may be served only by an endpoint of the current pool and of its subset hint. Every
//! request must be answered within the bound, with a status that is documented for the fault. After
//! a fault, the same picker must use scores again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{Port, eventually};
use tokio::sync::watch;

use crate::Report;
use crate::gateway::command::world::{CHAT, EchoWorld, HOST, MODEL, decides_by, said, text};
use crate::gateway::{
    EchoEngine, MakeRequest, Manifests, ObservedResponse, PickingMode, Programs, SteadyLoad, get,
    post, start_index, with_header,
};

/// How it is run.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How long each state is held and judged.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Connections that ask all the time.
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// A request that takes longer hangs.
    #[arg(long, default_value_t = 15)]
    bound_seconds: u64,
}

/// The numbers of all engines.
const ALL: &[usize] = &[0, 1, 2, 3];

const COLUMNS: &[&str] = &["state", "requests", "answers", "longest ms", "broken rules"];

/// Between two requests of one connection.
const PAUSE: Duration = Duration::from_millis(5);

/// The allowed statuses while a fault begins or ends.
const CHANGING: &[u16] = &[200, 503];

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let index = start_index(programs, MODEL).await?;
    let (link, quality) = watch::channel(LinkQuality::Open);
    let proxy = Proxy::start(0, index.address(Port::Grpc), move |_| quality.clone()).await?;
    let world = EchoWorld::start(programs, ALL.len(), index, proxy.address()).await?;
    let make = requests(&world.engines);
    let mut phases = FaultPhaseRunner {
        steady: SteadyLoad::start(
            world.gateway.envoy.inference,
            args.connections,
            PAUSE,
            &make,
        ),
        world,
        link,
        report: Report::new("Faults under steady load", COLUMNS),
        hold: Duration::from_secs(args.seconds),
        bound: Duration::from_secs(args.bound_seconds),
    };
    phases.hold("calm", &[200], ALL).await;
    phases.scorer().await?;
    phases.pool().await?;
    phases.engines().await?;
    phases.picker().await?;
    phases.hold("calm at the end", &[200], ALL).await;
    let observed = phases.steady.end().await;
    let expected = AllowedOutcomes {
        name: "the last",
        statuses: &[200],
        engines: ALL,
        bound: phases.bound,
    };
    expected.judge(&observed, Instant::now(), &mut phases.report);
    Ok(vec![phases.report])
}

struct FaultPhaseRunner {
    world: EchoWorld,
    /// Sets the quality of the proxy between picker and scorer.
    link: watch::Sender<LinkQuality>,
    steady: SteadyLoad,
    report: Report,
    hold: Duration,
    bound: Duration,
}

impl FaultPhaseRunner {
    /// The index is frozen, slow, killed, and empty.
    async fn scorer(&mut self) -> Result<()> {
        self.world.index.freeze().await?;
        self.hold("scorer frozen", &[200], ALL).await;
        self.world.index.thaw()?;
        decides_by(&self.world.gateway, "tracking").await?;
        self.hold("scorer thawed", &[200], ALL).await;

        for (name, delay) in [("scorer 50 ms away", 50), ("scorer 2 s away", 2_000)] {
            let delay = Duration::from_millis(delay);
            self.link.send_replace(LinkQuality::Delayed(delay));
            self.hold(name, &[200], ALL).await;
        }
        self.link.send_replace(LinkQuality::Open);
        decides_by(&self.world.gateway, "tracking").await?;
        self.hold("scorer near again", &[200], ALL).await;

        self.world.index.kill().await?;
        self.hold("scorer killed", &[200], ALL).await;
        self.world.index.start().await?;
        self.hold("scorer empty", &[200], ALL).await;
        decides_by(&self.world.gateway, "tracking").await
    }

    /// The manifests change: fewer engines, other engines, broken, none, and back.
    async fn pool(&mut self) -> Result<()> {
        for (name, engines) in [
            ("manifests: two engines", &[0_usize, 1][..]),
            ("manifests: two others", &[2, 3]),
            ("manifests: one engine", &[1]),
            ("manifests: all engines", ALL),
        ] {
            self.manifests(engines)?;
            self.wait_for_pool(engines).await?;
            self.hold(name, CHANGING, engines).await;
        }
        self.world.gateway.rewrite_manifests("kind: [broken")?;
        self.hold("manifests: broken", &[200], ALL).await;

        self.manifests(&[])?;
        self.wait_for_status(503).await?;
        self.hold("manifests: no engine", &[503], &[]).await;
        self.manifests(ALL)?;
        self.wait_for_pool(ALL).await?;
        decides_by(&self.world.gateway, "tracking").await?;
        self.hold("manifests: all again", &[200], ALL).await;

        let request = post(HOST, CHAT, &said("hello"));
        let request = with_header(request, "x-test-subset", "10.9.8.7:1");
        let answer = self.world.gateway.ask(request).await?;
        let status = answer.status;
        self.report.check(status == 503, || {
            format!("a subset with nobody ready: {status}")
        });
        Ok(())
    }

    /// Every engine's process is gone, while the manifests still name them.
    async fn engines(&mut self) -> Result<()> {
        let addresses: Vec<_> = self.world.engines.iter().map(EchoEngine::address).collect();
        self.world.engines.clear();
        self.wait_for_status(503).await?;
        self.hold("engines dead", &[503], &[]).await;
        for (index, address) in addresses.into_iter().enumerate() {
            let name = format!("engine-{index}");
            let engine = EchoEngine::forgetful(&name, address).await?;
            self.world.engines.push(engine);
        }
        self.wait_for_status(200).await?;
        self.hold("engines back", CHANGING, ALL).await;
        decides_by(&self.world.gateway, "tracking").await
    }

    /// The picker is killed and started again: fail-closed in between.
    async fn picker(&mut self) -> Result<()> {
        self.world.gateway.picker.kill().await?;
        self.hold("picker killed", &[500, 503], &[]).await;
        self.world.gateway.picker.start().await?;
        self.wait_for_status(200).await?;
        decides_by(&self.world.gateway, "tracking").await?;
        self.hold("picker back", &[200], ALL).await;
        Ok(())
    }

    /// Holds the current state for a while, then checks the requests sent meanwhile.
    #[expect(clippy::print_stderr, reason = "shows progress")]
    async fn hold(&mut self, name: &'static str, statuses: &'static [u16], engines: &[usize]) {
        let before = self.steady.take();
        let expected = AllowedOutcomes {
            name,
            statuses,
            engines,
            bound: self.bound,
        };
        let since = Instant::now();
        tokio::time::sleep(self.hold).await;
        let mut observed = self.steady.take();
        // Earlier requests are checked against the bound only.
        observed.extend(before.into_iter().filter(|seen| seen.took > self.bound));
        expected.judge(&observed, since, &mut self.report);
        eprintln!("{name}: done");
    }

    fn manifests(&self, engines: &[usize]) -> Result<()> {
        let addresses = engines
            .iter()
            .map(|index| self.world.engines[*index].address());
        let manifests = Manifests::new(&addresses.collect::<Vec<_>>(), PickingMode::Tracking);
        self.world.gateway.rewrite_manifests(&manifests.yaml())
    }

    /// Returns when no other engine has served for two seconds.
    async fn wait_for_pool(&self, engines: &[usize]) -> Result<()> {
        let mut quiet = Instant::now();
        eventually("the manifests' effect", async || {
            let observed = self.steady.take();
            let strangers = observed
                .iter()
                .any(|seen| !seen.engine.is_empty() && !is_one_of(&seen.engine, engines));
            if strangers {
                quiet = Instant::now();
            }
            Ok((quiet.elapsed() > Duration::from_secs(2)).then_some(()))
        })
        .await
    }

    async fn wait_for_status(&self, status: u16) -> Result<()> {
        eventually(&format!("answers with {status}"), async || {
            let answer = self.world.gateway.ask(get(HOST, "/v1/models")).await?;
            Ok((answer.status == status).then_some(()))
        })
        .await
    }
}

/// Conversations of some users; every third request may go to one engine only.
fn requests(engines: &[EchoEngine]) -> MakeRequest {
    let engines: Vec<_> = engines
        .iter()
        .map(|engine| (engine.address().to_string(), engine.name().to_owned()))
        .collect();
    let prompts: Vec<String> = (0..8).map(|user| text(400, user)).collect();
    Arc::new(move |number| {
        let prompt = &prompts[number % prompts.len()];
        let request = post(HOST, CHAT, &said(prompt));
        if number % 3 != 0 {
            return (request, None);
        }
        let (address, name) = &engines[number / 3 % engines.len()];
        let request = with_header(request, "x-test-subset", address);
        (request, Some(name.clone()))
    })
}

/// The allowed outcomes of one phase.
struct AllowedOutcomes<'a> {
    name: &'static str,
    statuses: &'static [u16],
    /// Numbers of the engines that may serve.
    engines: &'a [usize],
    /// The longest that a request may take.
    bound: Duration,
}

impl AllowedOutcomes<'_> {
    /// Adds a row, and a finding for every broken rule. Requests sent before `since` are checked
    /// against the bound only.
    fn judge(&self, observed: &[ObservedResponse], since: Instant, report: &mut Report) {
        let mut statuses: BTreeMap<u16, u64> = BTreeMap::new();
        let mut longest = Duration::ZERO;
        let (mut wrong, mut undocumented, mut hanging) = (0_u64, 0_u64, 0_u64);
        let mut example = None;
        for seen in observed {
            *statuses.entry(seen.status).or_default() += 1;
            longest = longest.max(seen.took);
            let is_late = seen.took > self.bound;
            let is_new = seen.began >= since;
            let is_undocumented = is_new && !self.statuses.contains(&seen.status);
            let is_wrong = is_new && !self.may_serve(seen);
            hanging += u64::from(is_late);
            undocumented += u64::from(is_undocumented);
            wrong += u64::from(is_wrong);
            if is_late || is_undocumented || is_wrong {
                example = example.or(Some(seen));
            }
        }
        let name = self.name;
        for (count, what) in [
            (wrong, "served by an endpoint that must not"),
            (undocumented, "with a status that is not documented"),
            (hanging, "beyond the bound"),
        ] {
            report.check(count == 0, || {
                format!("{name}: {count} requests {what}, such as {example:?}")
            });
        }
        report.check(!observed.is_empty(), || {
            format!("{name}: nothing was answered")
        });
        let statuses: Vec<String> = statuses
            .iter()
            .map(|(status, count)| format!("{status}: {count}"))
            .collect();
        report.row([
            name.to_owned(),
            observed.len().to_string(),
            statuses.join(", "),
            longest.as_millis().to_string(),
            (wrong + undocumented + hanging).to_string(),
        ]);
    }

    fn may_serve(&self, seen: &ObservedResponse) -> bool {
        let hinted = seen.hint.as_ref().is_none_or(|hint| *hint == seen.engine);
        seen.engine.is_empty() || (hinted && is_one_of(&seen.engine, self.engines))
    }
}

fn is_one_of(engine: &str, numbers: &[usize]) -> bool {
    numbers
        .iter()
        .any(|number| engine == format!("engine-{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(status: u16, engine: &str, hint: Option<&str>, took: u64) -> bool {
        let began = Instant::now();
        let seen = ObservedResponse {
            began,
            took: Duration::from_secs(took),
            status,
            engine: engine.to_owned(),
            hint: hint.map(str::to_owned),
            error: None,
        };
        let expected = AllowedOutcomes {
            name: "test",
            statuses: &[200, 503],
            engines: &[0, 1],
            bound: Duration::from_secs(5),
        };
        let mut report = Report::new("t", &["name"]);
        expected.judge(&[seen], began, &mut report);
        !report.is_clean()
    }

    #[test]
    fn failure_check_flags_wrong_engines_bad_statuses_and_slow_answers() {
        assert!(!findings(200, "engine-0", None, 1));
        assert!(!findings(200, "engine-1", Some("engine-1"), 1));
        assert!(!findings(503, "", Some("engine-1"), 1));
        assert!(findings(200, "stranger", None, 1));
        assert!(findings(200, "engine-0", Some("engine-1"), 1));
        assert!(findings(500, "", None, 1));
        assert!(findings(200, "engine-0", None, 6));
    }
}
