//! Pickers tell scorers what their engines are, so that a separate scorer renders prompts as a scorer
//! beside the pool would.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use bytes::Bytes;
use common_engine::{
    BaseUrl, Descriptions, EngineDescription, EngineKind, EngineLocation, ModelList,
};
use common_live::{Hub, Member, StatusSections};
use futures::future::BoxFuture;
use scorer_server::Scorer;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::adapters;

/// The section of a picker's status. It is a list of [`EngineGroup`].
const SECTION: &str = "engines";

/// How often a scorer looks for changes, and the shortest pause between two lists of a picker.
const INTERVAL: Duration = Duration::from_millis(100);

/// What the lists of a pool may cost while it keeps changing. An engine takes about 30 bytes.
const SENT_BYTES_PER_S: f64 = 32_768.0;

/// How long the list of a picker that has gone still counts, which bridges its restart.
const DEPARTED_TTL: Duration = Duration::from_secs(30);

/// Of one picker.
const ENGINES_MAX: usize = 16_384;

/// Engines that differ only in where they are.
#[derive(Serialize, Deserialize)]
struct EngineGroup {
    #[serde(flatten)]
    traits: EngineTraits,
    engines: Vec<ListedLocation>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct EngineTraits {
    /// A name, because a later release may know more kinds.
    kind: String,
    version: Option<String>,
    /// Without adapters, which change often and which events name.
    models: Vec<ListedModel>,
    only_decodes: bool,
}

/// As in an engine's own list.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ListedModel {
    id: String,
    root: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct ListedLocation {
    address: SocketAddr,
    /// `None` for plain HTTP at the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
}

/// A picker's side. Never returns.
pub(crate) async fn publish_engines(descriptions: Descriptions, member: Arc<Member>) {
    let of_adapters = adapters::publish(descriptions.clone(), Arc::clone(&member));
    tokio::join!(publish(descriptions, member), of_adapters);
    std::future::pending::<()>().await;
}

async fn publish(mut descriptions: Descriptions, member: Arc<Member>) {
    descriptions.mark_changed();
    while descriptions.changed().await.is_ok() {
        let list = encode(&descriptions.borrow_and_update());
        let pause = Duration::from_secs_f64(list.len() as f64 / SENT_BYTES_PER_S);

        member.set_status(StatusSections::from([(SECTION.to_owned(), list)]));
        sleep(pause.max(INTERVAL)).await;
    }
}

/// A scorer's side. Never returns.
pub fn follow_pickers_engines(scorer: Arc<Scorer>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut known = Vec::new();
        let mut known_adapters = Vec::new();
        loop {
            let lists = distinct_lists(scorer.hub(), SECTION);
            if lists != known {
                let engines = lists.iter().flat_map(|list| decode(list)).collect();
                scorer.scoring().describe_remote(engines);
                known = lists;
            }

            let lists = distinct_lists(scorer.hub(), adapters::SECTION);
            if lists != known_adapters {
                scorer
                    .scoring()
                    .describe_remote_adapters(adapters::decode(&lists));
                known_adapters = lists;
            }
            sleep(INTERVAL).await;
        }
    })
}

/// Those of present pickers first, in the same order at every scorer.
fn distinct_lists(hub: &Hub, section: &str) -> Vec<Bytes> {
    let mut processes = hub.processes();
    processes.retain(|process| {
        process
            .departure
            .is_none_or(|end| end.at.elapsed() < DEPARTED_TTL)
    });
    processes.sort_by_key(|process| process.departure.is_some());

    let mut lists = Vec::new();
    for list in processes
        .iter()
        .filter_map(|process| process.status.get(section))
    {
        if !lists.contains(list) {
            lists.push(list.clone());
        }
    }
    lists
}

/// Leaves out engines that have listed no models, so that another picker's description counts.
fn encode(engines: &[Arc<EngineDescription>]) -> Bytes {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for engine in engines {
        let Some(models) = &engine.models else {
            continue;
        };

        let models = models.base_models().map(|model| ListedModel {
            id: model.id.clone(),
            root: model.root.clone(),
        });
        let traits = EngineTraits {
            kind: engine.kind.to_string(),
            version: engine.version.clone(),
            models: models.collect(),
            only_decodes: engine.only_decodes,
        };
        groups
            .entry(traits)
            .or_default()
            .push(ListedLocation::of(&engine.location));
    }

    let groups: Vec<_> = groups
        .into_iter()
        .map(|(traits, engines)| EngineGroup { traits, engines })
        .collect();
    serde_json::to_vec(&groups).unwrap_or_default().into()
}

/// A list that cannot be read counts as empty.
fn decode(list: &[u8]) -> impl Iterator<Item = Arc<EngineDescription>> + use<> {
    let groups: Vec<EngineGroup> = serde_json::from_slice(list).unwrap_or_default();
    groups
        .into_iter()
        .flat_map(EngineGroup::into_descriptions)
        .take(ENGINES_MAX)
}

impl EngineGroup {
    fn into_descriptions(self) -> impl Iterator<Item = Arc<EngineDescription>> {
        let Self { traits, engines } = self;
        let kind = EngineKind::KNOWN
            .into_iter()
            .find(|kind| kind.traits().name == traits.kind);
        let list = json!({ "data": traits.models }).to_string();
        let models = ModelList::read(list.as_bytes()).map(Arc::new);

        engines.into_iter().filter_map(move |listed| {
            Some(Arc::new(EngineDescription {
                name: listed.address.to_string(),
                location: listed.into_location()?,
                kind: kind.unwrap_or_default(),
                version: traits.version.clone(),
                models: models.clone(),
                ranks: Vec::new(),
                event_sources: None,
                run: 0,
                only_decodes: traits.only_decodes,
            }))
        })
    }
}

impl ListedLocation {
    fn of(EngineLocation { address, url }: &EngineLocation) -> Self {
        Self {
            address: *address,
            url: (*url != BaseUrl::of(*address)).then(|| url.to_string()),
        }
    }

    fn into_location(self) -> Option<EngineLocation> {
        let mut location = EngineLocation::of(self.address);
        if let Some(url) = self.url {
            location.url = BaseUrl::of_uri(&url.parse::<Uri>().ok()?)?;
        }
        Some(location)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_it_is_written() {
        let list = json!([
            {"kind": "sglang", "version": "1.0.1", "models": [{"id": "q", "root": "/q"}], "only_decodes": true,
                "engines": [{"address": "10.0.0.1:443", "url": "https://engine.example/one"}]},
            {"kind": "vllm", "version": null, "models": [{"id": "q", "root": null}], "only_decodes": false,
                "engines": [{"address": "10.0.0.2:80"}, {"address": "[fd00::3]:80"}]},
        ]);
        let engines: Vec<_> = decode(list.to_string().as_bytes()).collect();

        let kinds: Vec<_> = engines.iter().map(|engine| engine.kind).collect();
        assert_eq!(
            kinds,
            [EngineKind::Sglang, EngineKind::Vllm, EngineKind::Vllm]
        );
        assert_eq!(encode(&engines), list.to_string());
        assert_eq!(decode(b"{}").count(), 0);
    }
}
