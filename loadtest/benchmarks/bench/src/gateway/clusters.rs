//! Three clusters that list each other as peers. Each is a gateway with its own index before two
//! simulated engines, and reaches the others through links that can be slow or cut.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{LIMIT, Port, Role, Server, Testbed, eventually, free_ports, loopback};
use serde_json::{Value, json};
use simulator::engine::VllmVersion;
use simulator::{EngineSim, EventsEndpoint};
use tokio::sync::watch;

use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::index::{TOKENIZER, start_engines};
use crate::gateway::{Body, Client, Programs, get, post, with_header};

/// Names and regions.
const CLUSTERS: [(&str, &str); 3] = [("paris", "eu"), ("frankfurt", "eu"), ("ohio", "us")];

/// The keys `sk-anywhere` and `in-eu` are clients'.
const KEYS: &str = "sk-anywhere\nin-eu regions=eu\nbetween peer=clusters\n";

const ENGINES: usize = 2;
const RUNNING_MAX: usize = 8;

/// Everything ends when it is dropped.
pub struct Clusters {
    pub each: Vec<Cluster>,
    /// From which cluster to which.
    links: Vec<([usize; 2], Proxy, watch::Sender<LinkQuality>)>,
}

pub struct Cluster {
    pub engines: Vec<EngineSim>,
    /// Where clients connect.
    pub address: SocketAddr,
    pub gateway: Server,
}

impl Clusters {
    /// Engines compute `speed` times as fast as real ones. Returns when all gateways have their
    /// peers' loads and samples.
    pub async fn start(programs: &Programs, link: LinkQuality, speed: f64) -> Result<Self> {
        let bed = Testbed::new(&programs.kvatlas)?;
        std::fs::write(bed.folder().join("keys"), KEYS)?;
        std::fs::write(bed.folder().join("peer-key"), "between")?;
        let addresses = free_ports::<3>().await?.map(loopback);
        let (mut each, mut links) = (Vec::new(), Vec::new());
        for (from, address) in addresses.into_iter().enumerate() {
            let mut peers = Vec::new();
            for to in (0..CLUSTERS.len()).filter(|to| *to != from) {
                let (sender, quality) = watch::channel(link);
                let proxy = Proxy::start(0, addresses[to], move |_| quality.clone()).await?;
                peers.push(json!({
                    "name": CLUSTERS[to].0, "region": CLUSTERS[to].1,
                    "url": format!("http://{}", proxy.address()),
                    "key_file": bed.folder().join("peer-key"),
                }));
                links.push(([from, to], proxy, sender));
            }
            let cluster = Cluster::start(&bed, from, address, peers, speed);
            each.push(cluster.await?);
        }
        for cluster in &each {
            cluster.reaches(2).await?;
        }
        Ok(Self { each, links })
    }

    /// Changes the links from and to a cluster.
    pub fn set_links(&self, cluster: usize, quality: LinkQuality) {
        let links = self.links.iter();
        for (_, _, link) in links.filter(|(ends, ..)| ends.contains(&cluster)) {
            link.send_replace(quality);
        }
    }

    /// The bytes that have passed between two clusters, in both directions.
    pub fn bytes_between(&self, a: usize, b: usize) -> u64 {
        let links = self.links.iter();
        let links = links.filter(|(ends, ..)| ends.contains(&a) && ends.contains(&b));
        links.map(|(_, proxy, _)| proxy.bytes()).sum()
    }

    /// A streamed chat of about `tokens` tokens. Those of one seed begin alike.
    pub fn question(key: &str, tokens: usize, seed: u64, reply_tokens: usize) -> Request<Body> {
        let messages = json!([{"role": "user", "content": text(tokens, seed)}]);
        let body = json!({"model": MODEL, "messages": messages, "stream": true,
            "max_tokens": reply_tokens, "ignore_eos": true});
        let key = format!("Bearer {key}");
        with_header(post(HOST, CHAT, &body), "authorization", &key)
    }

    /// The number of the cluster whose engine begins the answer. The rest is not awaited.
    pub async fn served_by(address: SocketAddr, request: Request<Body>) -> Result<usize> {
        let mut client = Client::connect(address).await?;
        let (head, mut body) = client.send(request).await?.into_parts();
        let first = tokio::time::timeout(LIMIT, body.frame()).await?;
        let first = first.context("an empty answer")??.into_data();
        ensure!(head.status == 200, "{}: {first:?}", head.status);
        let engine = head.headers.get("x-engine").context("no engine's name")?;
        let is_there = |(name, _): &(&str, _)| engine.as_bytes().starts_with(name.as_bytes());
        CLUSTERS.iter().position(is_there).context("a strange name")
    }
}

impl Cluster {
    async fn start(
        bed: &Testbed,
        number: usize,
        address: SocketAddr,
        peers: Vec<Value>,
        speed: f64,
    ) -> Result<Self> {
        let (name, region) = CLUSTERS[number];
        let mut gateway = bed.server(name, Role::Gateway).await?;
        gateway.set_address(Port::Listen, address);

        let engines = start_engines(ENGINES, MODEL, |config| {
            config.name = format!("{name}-{}", config.name);
            config.events = Some(EventsEndpoint::Connect(gateway.url(Port::Events)));
            (config.speed, config.engine.generation) = (speed, VllmVersion::V0_32);
            (config.engine.block_size, config.engine.max_num_seqs) = (16, RUNNING_MAX);
        });
        let engines = engines.await?;
        let settings = json!({
            "cluster": name,
            "models": [{"name": MODEL, "source": TOKENIZER}],
            "gateway": {"keys": bed.folder().join("keys")},
            "epp": {
                "endpoints": Vec::from_iter(engines.iter().map(EngineSim::address)),
                "region": region, "peers": peers,
                // A busy machine then decides as an idle one.
                "scorer_timeout": "60s", "serve": {"decision_timeout": "90s"},
            },
        });
        gateway.set(settings).start().await?;
        for engine in &engines {
            engine.subscribed().await;
        }
        Ok(Self {
            engines,
            address,
            gateway,
        })
    }

    /// Waits until the gateway has fresh loads of this many peers, and the samples of all.
    pub async fn reaches(&self, peers: usize) -> Result<()> {
        eventually(&format!("{peers} peers"), async || {
            let metrics = self.gateway.metrics().await?;
            let ranks = metrics.sum("kvatlas_epp_peer_ranks", &[]) as usize;
            let has_age = |(name, _): &&(&str, &str)| {
                let label = format!("peer=\"{name}\"");
                metrics.sum("kvatlas_scorer_peer_age_seconds", &[&label]) > 0.0
            };
            let samples = CLUSTERS.iter().filter(has_age).count();
            Ok((ranks == peers * ENGINES && samples == CLUSTERS.len() - 1).then_some(()))
        })
        .await
    }

    /// Has an engine compute a prompt behind the back of all gateways.
    pub async fn warm(&self, tokens: usize, seed: u64) -> Result<()> {
        let engine = &self.engines[seed as usize / 2 % ENGINES];
        let answer = Client::once(engine.address(), Clusters::question("", tokens, seed, 1));
        ensure!(answer.await?.status == 200, "the engine refuses");
        Ok(())
    }

    /// Keeps every engine's batch full and 16 requests in its queue, until the result is dropped.
    /// Returns when the gateway has seen that.
    pub async fn fill(&self) -> Result<Vec<(Client, Incoming)>> {
        let mut open = Vec::new();
        for engine in &self.engines {
            for _ in 0..RUNNING_MAX + 16 {
                let mut client = Client::connect(engine.address()).await?;
                let answer = client.send(Clusters::question("", 4, 0, 30_000)).await?;
                open.push((client, answer.into_body()));
            }
        }
        self.has_queue(16.0).await?;
        Ok(open)
    }

    /// Waits until the clients' port reports this mean queue, and peers have had time to read it.
    pub async fn has_queue(&self, waiting: f64) -> Result<()> {
        let line = format!("vllm:num_requests_waiting {waiting}\n");
        eventually(&line, async || {
            let request = with_header(get(HOST, "/metrics"), "x-api-key", "sk-anywhere");
            let metrics = Client::once(self.address, request).await?.text();
            Ok(metrics.contains(&line).then_some(()))
        })
        .await?;
        // An older reading is not used.
        tokio::time::sleep(Duration::from_millis(1_600)).await;
        Ok(())
    }
}
