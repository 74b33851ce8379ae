//! `kvatlas pool`: lists, adds, drains and removes the endpoints that requests go to.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use common_engine::EngineKind;
use common_server::diagnosis::Level;
use serde::{Deserialize, Serialize};

use crate::commands::administer;
use crate::commands::progress::Progress;
use crate::commands::table::{Table, escaped};
use crate::config::cli::{PoolAction, PoolArgs};

/// How often `drain --wait` asks.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// What `/v1/pool` answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pool {
    pub(crate) endpoints: Vec<Listed>,
    /// The problems of the pool's source and of host name lookups.
    pub(crate) troubles: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) url: String,
    /// `pool` (manifests, Kubernetes), `operator`, `engine` or `caller`.
    pub(crate) listed_by: String,
    /// Its label `llm-d.ai/role`, which `--prefill` and `--decode` set too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<String>,
    /// A drained endpoint gets no new requests.
    pub(crate) drained: bool,
    /// In-flight requests from this process.
    pub(crate) requests: u32,
    /// Conversations that this process sent there last, and that are likely to go on.
    #[serde(default)]
    pub(crate) conversations: u32,
    /// What would be computed again if the engine went: the contexts there, each weighted by the
    /// chance that its conversation goes on.
    #[serde(default)]
    pub(crate) live_tokens: u64,
    /// It is drained, and other engines may still be told to fetch from it.
    #[serde(default)]
    pub(crate) source: bool,
    /// `None` if the engine's metrics are missing or stale.
    pub(crate) load: Option<ListedLoad>,
    /// `up`, or another state of the engine monitor. Empty from a process that has no monitor.
    #[serde(default)]
    pub(crate) state: String,
    /// Why the engine is not up.
    pub(crate) cause: Option<ListedCause>,
    #[serde(default)]
    pub(crate) kind: EngineKind,
    pub(crate) version: Option<String>,
    /// The data-parallel ranks that its metrics name.
    #[serde(default)]
    pub(crate) ranks: Vec<u32>,
    #[serde(default)]
    pub(crate) models: Vec<String>,
    /// Set for another cluster. `load` is then that of its mean engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<ListedPeer>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedPeer {
    pub(crate) region: Option<String>,
    pub(crate) round_trip_ms: Option<f64>,
    /// Its data-parallel ranks that take requests.
    pub(crate) ranks: u32,
}

impl ListedPeer {
    fn described(&self) -> String {
        let region = self.region.as_ref().map(|region| format!(" in {region}"));
        let away = self.round_trip_ms.map(|ms| format!(", {ms:.0} ms away"));
        let (region, away) = (region.unwrap_or_default(), away.unwrap_or_default());
        format!("peer{region}, {} ranks{away}", self.ranks)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedCause {
    pub(crate) level: Level,
    pub(crate) seen: String,
    pub(crate) advice: String,
}

/// What an engine's metrics say.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedLoad {
    pub(crate) waiting: u32,
    pub(crate) running: u32,
    /// Share of the KV cache that running requests use, 0 to 1.
    pub(crate) kv_usage: f64,
}

/// Prints the pool, or applies a change and prints the affected endpoints.
#[expect(clippy::print_stdout, reason = "the list is this command's output")]
pub(crate) async fn run(args: PoolArgs) -> Result<ExitCode> {
    let url = format!("{}/v1/pool", args.ask.http_url());
    let waits = matches!(args.action, Some(PoolAction::Drain { wait: true, .. }));
    let is_listing = args.action.is_none();
    let answer = match args.action {
        None => args.ask.http("GET", url.clone(), None).await?,
        Some(action) => {
            let (change, endpoint) = match action {
                PoolAction::Add { endpoint } => ("add", endpoint),
                PoolAction::Drain { endpoint, .. } => ("drain", endpoint),
                PoolAction::Remove { endpoint } => ("remove", endpoint),
                PoolAction::Engines(action) => return administer::run(&args.ask, action).await,
            };
            let body = serde_json::json!({ "endpoint": endpoint }).to_string();
            let url = format!("{url}/{change}");
            args.ask.http("POST", url, Some(body)).await?
        }
    };
    let (mut pool, mut text) = (read(&url, &answer)?, answer.1);
    let progress = waits.then(|| Progress::of(awaited(&pool)));
    while waits && pool.endpoints.iter().any(Listed::is_needed) {
        tokio::time::sleep(WAIT_INTERVAL).await;
        let mut now = read(&url, &args.ask.http("GET", url.clone(), None).await?)?;
        let is_same = |a: &Listed, b: &Listed| (a.address, &a.url) == (b.address, &b.url);
        let drained = pool.endpoints;
        now.endpoints
            .retain(|it| drained.iter().any(|old| is_same(it, old)));
        if let Some(open) = now.endpoints.iter().find(|it| !it.drained) {
            bail!(
                "{} takes requests again: do not stop it, or drain it anew",
                escaped(&open.name)
            );
        }
        (text, pool) = (serde_json::to_string(&now)?, now);
    }
    drop(progress);
    if args.ask.json {
        println!("{}", text.trim());
        return Ok(ExitCode::SUCCESS);
    }
    print!("{}", as_table(&pool));
    for endpoint in &pool.endpoints {
        if let Some(cause) = &endpoint.cause {
            println!("{}", escaped(&format!("{}: {}", endpoint.name, cause.seen)));
        }
    }
    if let Some(line) = least_loss(&pool).filter(|_| is_listing) {
        println!("{}", escaped(&line));
    }
    for trouble in pool.troubles {
        println!("{}", escaped(&trouble));
    }
    Ok(ExitCode::SUCCESS)
}

/// What `drain --wait` waits for.
fn awaited(pool: &Pool) -> &'static str {
    if pool.endpoints.iter().any(|it| it.source) {
        "waiting until its requests have ended, and its conversations have moved or \
         epp.fetch.drain_time has passed"
    } else {
        "waiting until its requests have ended"
    }
}

fn read(url: &str, (status, text): &(u16, String)) -> Result<Pool> {
    if *status == 404 && !text.contains("endpoint") {
        bail!(
            "{url}: no pool there; ask a gateway, a picker (--http http://PICKER:9090), or a \
             standalone with endpoints"
        );
    }
    if *status != 200 {
        bail!("{url}: {status}: {}", text.trim());
    }
    serde_json::from_str(text).with_context(|| format!("the answer of {url}"))
}

impl Listed {
    fn is_needed(&self) -> bool {
        self.requests > 0 || self.source
    }

    /// False if it only computes prompts or media for other engines.
    pub(crate) fn answers(&self) -> bool {
        let role = self.role.as_deref();
        !matches!(role, Some("prefill" | "encode" | "encode-prefill"))
    }
}

/// `None` if there is no choice, or no engine has a conversation. The last engine of a model is no
/// choice, and neither is its last prefill or decode engine.
fn least_loss(pool: &Pool) -> Option<String> {
    let is_open = |it: &&Listed| it.state == "up" && it.peer.is_none();
    let open = Vec::from_iter(pool.endpoints.iter().filter(is_open));
    let is_spare = |engine: &Listed| {
        let alike = open.iter().filter(|it| it.answers() == engine.answers());
        let holders = |model: &String| alike.clone().filter(|it| it.models.contains(model)).count();
        engine.models.iter().all(|model| holders(model) > 1)
    };
    let spare = open.iter().filter(|it| is_spare(it));
    let least = spare.min_by_key(|it| (it.live_tokens, it.requests))?;
    (open.len() > 1 && open.iter().any(|it| it.live_tokens > 0)).then(|| {
        format!(
            "{} would lose least if it went: {} tokens, {} conversations",
            least.name, least.live_tokens, least.conversations
        )
    })
}

fn as_table(pool: &Pool) -> String {
    let mut table = Table::new([
        "endpoint",
        "address",
        "url",
        "listed by",
        "state",
        "requests",
        "engine",
    ]);
    for endpoint in &pool.endpoints {
        let state = match endpoint.state.as_str() {
            "" | "draining" if endpoint.drained && !endpoint.is_needed() => "drained",
            "" if endpoint.drained => "draining",
            "" => "open",
            state => state,
        };
        let version = endpoint.version.as_deref().unwrap_or_default();
        let engine = format!("{} {version}", endpoint.kind).trim_end().to_owned();
        table.row([
            endpoint.name.clone(),
            endpoint.address.to_string(),
            endpoint.url.clone(),
            endpoint.listed_by.clone(),
            state.to_owned(),
            endpoint.requests.to_string(),
            match (&endpoint.peer, &endpoint.role) {
                (Some(peer), _) => peer.described(),
                (None, Some(role)) => format!("{engine}, {role}"),
                (None, None) => engine,
            },
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn the_last_engine_of_a_model_is_not_named_as_losing_least() {
        let endpoints = [("a", "m", 9), ("b", "m", 7), ("c", "other", 0)].map(|(name, model, tokens)| {
            json!({"name": name, "address": "127.0.0.1:1", "url": "", "listed_by": "pool",
                "drained": false, "requests": 0, "state": "up", "models": [model], "live_tokens": tokens})
        });
        let pool = serde_json::from_value(json!({"endpoints": endpoints, "troubles": []}));
        let line = super::least_loss(&pool.unwrap()).unwrap();
        assert!(line.starts_with("b would lose least"), "{line}");
    }

    #[test]
    fn roles_are_shown_and_the_last_decode_engine_is_not_named_as_losing_least() {
        let endpoints = [("a", "prefill", 9), ("b", "prefill", 7), ("c", "decode", 0)].map(|(name, role, tokens)| {
            json!({"name": name, "address": "127.0.0.1:1", "url": "", "listed_by": "pool", "role": role,
                "drained": false, "requests": 0, "state": "up", "models": ["m"], "live_tokens": tokens})
        });
        let pool = serde_json::from_value(json!({"endpoints": endpoints, "troubles": []})).unwrap();
        let line = super::least_loss(&pool).unwrap();
        assert!(line.starts_with("b would lose least"), "{line}");
        assert!(super::as_table(&pool).contains(", decode"));
    }
}
