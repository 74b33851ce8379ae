//! `kvatlas pool`: lists, adds, drains and removes the endpoints that requests go to.

mod administer;
mod drain;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use pool_monitor::{EndpointListing, ListedPeer, PoolListing};
use services_overview::AnswerScope;

use crate::cli::{ConnectionArgs, PoolAction, PoolArgs};
use crate::table::{Table, escaped};

/// Prints the pool, or applies a change and prints the affected endpoints.
#[expect(clippy::print_stdout, reason = "the list is this command's output")]
pub(crate) async fn run(PoolArgs { ask, action }: PoolArgs) -> Result<ExitCode> {
    let client = PoolClient {
        url: format!("{}/v1/pool", ask.http_url()),
        ask: &ask,
    };

    let is_whole_pool = action.is_none();
    let answer = match action {
        None => client.list_all_pools().await?,
        Some(PoolAction::Add { endpoint }) => client.change("add", &endpoint).await?,
        Some(PoolAction::Remove { endpoint }) => client.change("remove", &endpoint).await?,
        Some(PoolAction::Drain {
            endpoint,
            this_picker,
            wait,
        }) => client.drain(&endpoint, this_picker, wait).await?,
        Some(PoolAction::Engines(action)) => return administer::run(&ask, action).await,
    };

    if ask.json {
        println!("{}", answer.json.trim());
    } else {
        print!("{}", as_table(&answer.pool));
        for line in notes(answer.pool, is_whole_pool) {
            println!("{}", escaped(&line));
        }
    }
    Ok(ExitCode::SUCCESS)
}

struct PoolClient<'a> {
    ask: &'a ConnectionArgs,
    url: String,
}

struct PoolAnswer {
    pool: PoolListing,
    /// What `--json` prints.
    json: String,
}

impl PoolClient<'_> {
    /// The pools of all pickers.
    #[expect(clippy::print_stderr, reason = "the note is not part of the list")]
    async fn list_all_pools(&self) -> Result<PoolAnswer> {
        let url = format!("{}/v1/pools", self.ask.http_url());
        let (status, text) = self.ask.get(&url).await?;

        let scope: AnswerScope = serde_json::from_str(&text).unwrap_or_default();
        if let Some(note) = scope.note() {
            eprintln!("kvatlas: {}", escaped(&note));
        }
        self.parse(status, text)
    }

    async fn change(&self, change: &str, endpoint: &str) -> Result<PoolAnswer> {
        let url = format!("{}/{change}", self.url);
        let body = serde_json::json!({ "endpoint": endpoint }).to_string();
        let (status, text) = self.ask.http("POST", &url, Some(body)).await?;
        self.parse(status, text)
    }

    fn parse(&self, status: u16, json: String) -> Result<PoolAnswer> {
        let url = &self.url;
        if status == 404 && !json.contains("endpoint") {
            bail!(
                "{url}: no pool there; ask a gateway, a picker (--http http://PICKER:9090), a \
                 standalone with endpoints, or a scorer to which one of them reports. Without a picker, \
                 `kvatlas endpoints` lists the engines in the index, and `kvatlas doctor` the others"
            );
        }
        if status != 200 {
            bail!("{url}: {status}: {}", json.trim());
        }

        let pool =
            serde_json::from_str(&json).with_context(|| format!("the response from {url}"))?;
        Ok(PoolAnswer { pool, json })
    }
}

fn as_table(pool: &PoolListing) -> String {
    let mut endpoints_by_pool: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for endpoint in &pool.endpoints {
        let key = (&endpoint.cluster, &endpoint.pool);
        endpoints_by_pool.entry(key).or_default().push(endpoint);
    }
    if endpoints_by_pool.len() < 2 {
        return table_of(&pool.endpoints);
    }

    let mut tables = Vec::new();
    for ((cluster, name), endpoints) in endpoints_by_pool {
        let mut heading = format!("pool {}", name.as_deref().unwrap_or_default());
        if let Some(cluster) = cluster {
            heading += &format!(" in {cluster}");
        }
        tables.push(format!("{}\n{}", escaped(&heading), table_of(endpoints)));
    }
    tables.join("\n")
}

fn table_of<'a>(endpoints: impl IntoIterator<Item = &'a EndpointListing>) -> String {
    let mut table = Table::new([
        "endpoint",
        "address",
        "url",
        "listed by",
        "state",
        "requests",
        "engine",
    ]);
    for endpoint in endpoints {
        table.row([
            endpoint.name.clone(),
            endpoint.address.to_string(),
            endpoint.url.clone(),
            endpoint.listed_by.clone(),
            state(endpoint).to_owned(),
            endpoint.requests.to_string(),
            describe_engine(endpoint),
        ]);
    }
    table.render()
}

fn state(endpoint: &EndpointListing) -> &str {
    let state = endpoint.state.as_str();
    if state == "draining" && endpoint.drained && !endpoint.is_needed() {
        return "drained";
    }
    if state == "up" && endpoint.peer.as_ref().is_some_and(|peer| peer.ranks == 0) {
        return "empty";
    }
    state
}

fn describe_engine(endpoint: &EndpointListing) -> String {
    if let Some(peer) = &endpoint.peer {
        return describe_peer(peer);
    }

    let version = endpoint.version.as_deref().unwrap_or_default();
    let mut text = format!("{} {version}", endpoint.kind).trim_end().to_owned();
    if let Some(role) = &endpoint.role {
        text += &format!(", {role}");
    }
    text
}

fn describe_peer(peer: &ListedPeer) -> String {
    let mut text = "peer".to_owned();
    if let Some(region) = &peer.region {
        text += &format!(" in {region}");
    }
    text += &format!(", {} ranks", peer.ranks);
    if let Some(round_trip_ms) = peer.round_trip_ms {
        text += &format!(", {round_trip_ms:.0} ms away");
    }
    text
}

/// The lines below the table.
fn notes(pool: PoolListing, is_whole_pool: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for endpoint in &pool.endpoints {
        if let Some(cause) = &endpoint.cause {
            lines.push(format!("{}: {}", endpoint.name, cause.seen));
        }
        if let Some(states) = &endpoint.disagreement {
            lines.push(format!("{}: pickers disagree: {states}", endpoint.name));
        }
    }

    if is_whole_pool {
        lines.extend(least_loss(&pool));
    }
    lines.extend(pool.problems);
    lines
}

/// Names the engine whose removal would lose the least cached work. `None` if there is no choice,
/// or no engine has a conversation.
fn least_loss(pool: &PoolListing) -> Option<String> {
    let engines: Vec<_> = pool
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.state == "up" && endpoint.peer.is_none())
        .collect();
    if engines.len() < 2 || engines.iter().all(|engine| engine.live_tokens == 0) {
        return None;
    }

    let least = engines
        .iter()
        .filter(|engine| is_replaceable(engine, &engines))
        .min_by_key(|engine| (engine.live_tokens, engine.requests))?;
    Some(format!(
        "{} would lose least if removed: {} tokens, {} conversations",
        least.name, least.live_tokens, least.conversations
    ))
}

/// False for the last engine of a model, and for a model's last prefill or decode engine.
fn is_replaceable(engine: &EndpointListing, engines: &[&EndpointListing]) -> bool {
    engine.models.iter().all(|model| {
        let alike = engines
            .iter()
            .filter(|other| (&other.cluster, &other.pool) == (&engine.cluster, &engine.pool))
            .filter(|other| other.decodes() == engine.decodes() && other.models.contains(model));
        alike.count() > 1
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn scale_down_advice_spares_the_last_engine_of_a_model() {
        let endpoints = [("a", "m", 9), ("b", "m", 7), ("c", "other", 0)].map(|(name, model, tokens)| {
            json!({"name": name, "address": "127.0.0.1:1", "url": "", "listed_by": "pool",
                "drained": false, "requests": 0, "state": "up", "models": [model], "live_tokens": tokens})
        });
        let pool = serde_json::from_value(json!({"endpoints": endpoints, "troubles": []}));
        let line = super::least_loss(&pool.unwrap()).unwrap();
        assert!(line.starts_with("b would lose least"), "{line}");
    }

    #[test]
    fn pool_table_shows_roles_and_scale_down_advice_spares_the_last_decode_engine() {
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
