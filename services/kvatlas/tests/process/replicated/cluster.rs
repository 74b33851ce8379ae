//! Three nodes of a store, with ingestors, scorers and an engine around them.

use loadtest_testbed::blocking::{RunningKvatlas, block_on, wait_for};
use loadtest_testbed::{Port, Role, Server, Testbed};
use serde_json::Value;

use crate::programs::{parsed, prepare, run, testbed, text};
use crate::publisher::{Engine, recordings};

pub(super) const MODEL: &str = "Qwen3-32B";
const TAG: &str = "v0.32.0-sha256_cbor";

/// One node and where it is.
pub(super) struct Node {
    pub(super) process: RunningKvatlas,
    pub(super) id: u64,
    pub(super) address: String,
}

/// Nodes of one store.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// Given to every process of it.
    pub(super) extra: Vec<String>,
    bed: Testbed,
}

impl Cluster {
    /// Three nodes that make a store of themselves.
    pub(super) fn three() -> Self {
        Self::start(3, &[])
    }

    /// So many nodes that make a store of themselves. Returns when they are ready.
    pub(super) fn start(count: u64, extra: &[&str]) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            extra: extra.iter().map(|&arg| arg.to_owned()).collect(),
            bed: testbed(),
        };

        for server in block_on(cluster.bed.raft_nodes(count)) {
            cluster.add(server);
        }
        for node in &cluster.nodes {
            node.process.ready();
        }
        cluster
    }

    /// Prepares a node that makes no store.
    pub(super) fn prepare_node(&self, id: u64) -> Server {
        block_on(self.bed.raft_node(id))
    }

    /// Starts a node beside the others.
    pub(super) fn add(&mut self, mut server: Server) {
        server.args(&self.extra);
        self.nodes.push(Node {
            id: server.settings["store"]["node_id"].as_u64().expect("an ID"),
            address: server.address(Port::Listen).to_string(),
            process: RunningKvatlas::start(server),
        });
    }

    pub(super) fn ingestor(&self, more: &[&str]) -> RunningKvatlas {
        self.start_client(prepare(Role::Ingestor, more))
    }

    pub(super) fn scorer(&self, more: &[&str]) -> RunningKvatlas {
        self.start_client(prepare_scorer(more))
    }

    /// A scorer at a gRPC address that other processes were given before.
    pub(super) fn scorer_at(&self, grpc: &str) -> RunningKvatlas {
        let mut scorer = prepare_scorer(&[]);
        scorer.set_address(Port::Grpc, grpc.parse().expect("an address"));
        self.start_client(scorer)
    }

    fn start_client(&self, mut server: Server) -> RunningKvatlas {
        let addresses = self.nodes.iter().map(|node| &node.address);
        server.flags("--store", addresses).args(&self.extra);
        RunningKvatlas::start(server)
    }

    /// Where a node keeps its data.
    pub(super) fn data(&self, id: u64) -> String {
        self.bed
            .folder()
            .join(format!("store-{id}"))
            .display()
            .to_string()
    }

    /// Runs `kvatlas store ACTION` at the given node.
    pub(super) fn command(&self, at: &str, action: &[&str]) -> std::process::Output {
        let extra = self.extra.iter().map(String::as_str);
        let args: Vec<&str> = ["store", action[0], "--at", at]
            .into_iter()
            .chain(action[1..].iter().copied())
            .chain(extra)
            .collect();
        run(&args)
    }

    /// What `kvatlas store status` says at a node.
    pub(super) fn status(&self, at: &str) -> Value {
        parsed(&self.command(at, &["status", "--json"]))
    }

    /// The leader's index among the nodes, once a node other than `not` leads.
    pub(super) fn leader(&self, not: Option<usize>) -> usize {
        wait_for("leader", || {
            let (_, asked) = self
                .nodes
                .iter()
                .enumerate()
                .find(|(at, _)| Some(*at) != not)?;
            let output = self.command(&asked.address, &["status", "--json"]);
            let status: Value = serde_json::from_str(&text(&output.stdout)).ok()?;
            let leader = status["leader_id"].as_u64()?;
            let at = self.nodes.iter().position(|node| node.id == leader)?;
            (Some(at) != not).then_some(at)
        })
    }
}

/// A scorer with the model's tokenizer, and without a store.
pub(super) fn prepare_scorer(more: &[&str]) -> Server {
    let model = format!("{MODEL}={}", recordings().join("model").display());
    prepare(Role::Scorer, &[&["--model", &model], more].concat())
}

/// An engine that publishes to one or several ingestors as it is told.
pub(super) fn engine(ingestors: &[&RunningKvatlas], address: &str, more: &[&str]) -> Engine {
    let events = recordings().join(format!("traces/{TAG}.events.jsonl"));
    let to: Vec<String> = ingestors.iter().map(|role| role.events()).collect();
    let topic = format!("kv@{address}@{MODEL}");
    Engine::connect(&to, &events, &topic, &[&["--step"], more].concat())
}

/// The recording's last request, whose prompt is cached at the end.
pub(super) fn last_prompt() -> (Vec<u32>, u64) {
    let requests = recordings().join(format!("traces/{TAG}.requests.jsonl"));
    let requests = std::fs::read_to_string(requests).expect("requests");
    let last = requests.lines().last().expect("a line");
    let last: Value = serde_json::from_str(last).expect("JSON");
    let ids = last["prompt_token_ids"].as_array().expect("ids");
    let ids: Vec<u32> = ids
        .iter()
        .map(|id| u32::try_from(id.as_u64().expect("a number")).expect("a token"))
        .collect();
    let tokens = last["prompt_tokens"].as_u64().expect("tokens");
    (ids, (tokens - 1) / 32 * 32)
}

/// How many messages the recording has.
pub(super) fn recorded() -> u64 {
    let events = recordings().join(format!("traces/{TAG}.events.jsonl"));
    let events = std::fs::read_to_string(events).expect("events");
    events
        .lines()
        .filter(|line| line.contains("payload_b64"))
        .count() as u64
}

/// How many tokens of the recording's last prompt an endpoint holds.
pub(super) fn reusable(scorer: &RunningKvatlas) -> u64 {
    let (ids, _) = last_prompt();
    let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
    let args = [
        "score",
        "--server",
        &scorer.grpc(),
        "--json",
        "--model",
        MODEL,
        "--tokens",
        &ids.join(","),
    ];
    let answer = parsed(&run(&args));
    answer["endpoints"].get(0).map_or(0, |endpoint| {
        endpoint["reusable_tokens"].as_u64().expect("a number")
    })
}
