//! Engines that publish recorded KV events with libzmq.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Stdio};
use std::time::Duration;

use loadtest_testbed::LIMIT;
use loadtest_testbed::blocking::{KillOnDrop, RunningKvatlas, wait_within};
use serde_json::Value;

use crate::programs::{parsed, python, run};

/// How long an engine may stay unheard once the store has all its messages: as long as a lease lasts.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(10);

/// The recordings' folder.
pub(crate) fn recordings() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm"))
}

/// A libzmq engine that plays a recording and stays connected.
pub(crate) struct Engine {
    child: KillOnDrop,
    printed: BufReader<ChildStdout>,
    /// Messages that it has published.
    pub(crate) published: u64,
}

impl Engine {
    /// Publishes the whole recording of a server.
    pub(crate) fn play(standalone: &RunningKvatlas, tag: &str, topic: &str) -> Self {
        let events = recordings().join(format!("traces/{tag}.events.jsonl"));
        let mut engine = Self::connect(&[standalone.events()], &events, topic, &[]);
        engine.listen();
        engine
    }

    /// Connects, and publishes only what [`Engine::publish`] asks for.
    pub(crate) fn stepwise(standalone: &RunningKvatlas, experiment: &str, topic: &str) -> Self {
        let events = recordings().join(format!("experiments/{experiment}.jsonl"));
        Self::connect(&[standalone.events()], &events, topic, &["--step"])
    }

    /// Publishes the next messages.
    pub(crate) fn publish(&mut self, count: u64) {
        let input = self.child.0.stdin.as_mut().expect("piped");
        writeln!(input, "{count}").expect("the peer listens");
        let wanted = self.published + count;
        self.listen();
        assert_eq!(self.published, wanted, "the recording has ended");
    }

    /// Connects to bound subscribers.
    pub(crate) fn connect(to: &[String], events: &Path, topic: &str, more: &[&str]) -> Self {
        let events = events.to_str().expect("UTF-8");
        let to = to.iter().flat_map(|address| ["--connect", address]);
        let args: Vec<&str> = to.chain(["--topic", topic, "--events", events]).collect();
        let mut command = python("tests/peers/publish.py", &[&args, more].concat());
        let mut child = KillOnDrop::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let printed = BufReader::new(child.0.stdout.take().expect("piped"));
        Self {
            child,
            printed,
            published: 0,
        }
    }

    fn listen(&mut self) {
        let mut line = String::new();
        self.printed.read_line(&mut line).expect("output");
        let count = line
            .trim()
            .strip_prefix("published ")
            .and_then(|count| count.parse().ok());
        self.published = count.unwrap_or_else(|| panic!("the peer said {line:?}"));
    }
}

/// The one endpoint as `kvatlas endpoints` lists it, once the scorer has all that was published.
pub(crate) fn settled(scorer: &RunningKvatlas, engine: &Engine) -> Value {
    listed_when(scorer, LIMIT, |endpoint| {
        endpoint["next_sequence"] == engine.published
    })
}

/// As [`settled`], but also waits for the ingestor's lease. After an outage of some seconds, the
/// messages reach the store before the renewal that confirms them. The engine is `suspect` until then.
pub(crate) fn recovered(scorer: &RunningKvatlas, engine: &Engine) -> Value {
    settled(scorer, engine);
    listed_when(scorer, CONFIRMED_WITHIN, |endpoint| {
        endpoint["next_sequence"] == engine.published && endpoint["unheard_ms"].is_null()
    })
}

fn listed_when(
    scorer: &RunningKvatlas,
    limit: Duration,
    is_complete: impl Fn(&Value) -> bool,
) -> Value {
    wait_within(limit, "complete endpoint", || {
        // A request costs far less than the command.
        let served: Value = scorer.get("/v1/endpoints").1.parse().ok()?;
        if !is_complete(&served["endpoints"][0]) {
            return None;
        }

        let listed = parsed(&run(&["endpoints", "--server", &scorer.grpc(), "--json"]));
        listed.get(0).cloned().filter(&is_complete)
    })
}
