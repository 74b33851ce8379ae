//! How far KVAtlas has learned the caches of engines whose events it has missed.
//!
//! `kvatlas endpoints`, `kvatlas doctor` and the dashboard all take their words from here. Learning is
//! the usual state after an installation, so it is no finding.
//!
//! The listed blocks are those on the GPU. The cache's size comes from the engine's metrics, and is
//! left out where it is unknown.

use std::collections::BTreeMap;

use common_engine::{names_in_events, tokens_in_blocks};
use pool_monitor::PoolListing;
use proto_api::v1::{EndpointInfo, LearningPhase};
use serde::{Deserialize, Serialize};

use crate::names::publisher_name;

/// The publishers whose learning is not done.
#[derive(Debug, Serialize, Deserialize)]
pub struct FleetLearningProgress {
    /// One line, however large the fleet is.
    pub summary: String,
    /// The least advanced first.
    pub publishers: Vec<PublisherLearningProgress>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PublisherLearningProgress {
    /// `cluster/address#rank`.
    pub name: String,
    pub progress: String,
}

/// The tokens that fit into the GPU cache of one rank, by the engines' metrics.
#[derive(Debug, Default)]
pub struct CacheSizes {
    /// By address, and by host for topics without a port. `None` where engines of one name differ.
    tokens: BTreeMap<String, Option<u32>>,
}

impl FleetLearningProgress {
    /// `None` if there is nothing to learn.
    pub(crate) fn of(endpoints: &[EndpointInfo], pool: Option<&PoolListing>) -> Option<Self> {
        let mut checking = in_phase(endpoints, LearningPhase::Checking);
        let linking = in_phase(endpoints, LearningPhase::Linking);
        if checking.is_empty() && linking.is_empty() {
            return None;
        }
        checking.sort_by_key(|endpoint| checked_percent(endpoint));

        let summary = format!(
            "learning the caches of {} of {} endpoints: {} checking, {} linking",
            checking.len() + linking.len(),
            endpoints.len(),
            checking.len(),
            linking.len()
        );

        let sizes = CacheSizes::of(pool);
        let publishers = checking.into_iter().chain(linking).filter_map(|endpoint| {
            Some(PublisherLearningProgress {
                name: publisher_name(endpoint),
                progress: learning_progress(endpoint, &sizes)?,
            })
        });
        Some(Self {
            summary,
            publishers: publishers.collect(),
        })
    }
}

impl CacheSizes {
    pub fn of(pool: Option<&PoolListing>) -> Self {
        let mut tokens = BTreeMap::new();

        for engine in pool.iter().flat_map(|pool| &pool.endpoints) {
            let ranks = engine.ranks.len().max(1) as u32;
            let of_rank = engine.kv_tokens.map(|all| all / ranks);

            for name in names_in_events(engine.address) {
                let known = tokens.entry(name).or_insert(of_rank);
                if *known != of_rank {
                    *known = None;
                }
            }
        }
        Self { tokens }
    }

    fn blocks_of(&self, endpoint: &EndpointInfo) -> Option<u32> {
        let tokens = (*self.tokens.get(&endpoint.address)?)?;

        tokens_in_blocks(tokens, endpoint.spaces.iter().map(|space| space.block_size))
    }
}

/// Such as `checking 40%: 900 of 1280 blocks listed, 12 waiting`. `None` if nothing was to be learned.
pub fn learning_progress(endpoint: &EndpointInfo, sizes: &CacheSizes) -> Option<String> {
    let percent = checked_percent(endpoint);

    let phase = match phase_of(endpoint) {
        LearningPhase::Unspecified => return None,
        LearningPhase::Done => return Some("done".to_owned()),
        LearningPhase::Checking => format!("checking {percent}%"),
        LearningPhase::Linking => "linking".to_owned(),
    };

    let listed = endpoint.blocks.unwrap_or_default().gpu;
    let blocks = match sizes.blocks_of(endpoint) {
        Some(size) if listed > u64::from(size) => format!("{listed} blocks listed, {size} fit"),
        Some(size) => format!("{listed} of {size} blocks listed"),
        None => format!("{listed} blocks listed"),
    };
    Some(format!("{phase}: {blocks}, {} waiting", endpoint.parked))
}

/// Whether most of the engine's known blocks follow a prefix that only a prompt can reveal.
pub(crate) fn waits_for_prompts(endpoint: &EndpointInfo) -> bool {
    let is_learning = matches!(
        phase_of(endpoint),
        LearningPhase::Checking | LearningPhase::Linking
    );
    let listed = endpoint.blocks.unwrap_or_default().gpu;
    is_learning && endpoint.parked > listed
}

pub(crate) fn phase_of(endpoint: &EndpointInfo) -> LearningPhase {
    match &endpoint.learning {
        Some(learning) => learning.phase(),
        None => LearningPhase::Unspecified,
    }
}

fn in_phase(endpoints: &[EndpointInfo], phase: LearningPhase) -> Vec<&EndpointInfo> {
    endpoints
        .iter()
        .filter(|endpoint| phase_of(endpoint) == phase)
        .collect()
}

fn checked_percent(endpoint: &EndpointInfo) -> u32 {
    endpoint.learning.unwrap_or_default().checked_percent
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{LearningInfo, MediumBlocks, Space};
    use serde_json::json;

    use super::*;

    fn endpoint(address: &str, phase: LearningPhase, percent: u32, gpu: u64) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            address: address.to_owned(),
            blocks: Some(MediumBlocks {
                gpu,
                ..Default::default()
            }),
            parked: 12,
            spaces: vec![Space {
                block_size: 16,
                ..Default::default()
            }],
            learning: Some(LearningInfo {
                phase: phase.into(),
                checked_percent: percent,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn learning_progress_uses_the_per_rank_cache_size_if_known() {
        let engine = |address: &str, kv_tokens: u32| {
            json!({"name": "e", "address": address, "url": "", "listed_by": "pool", "drained": false,
                "requests": 0, "ranks": [0, 1], "kv_tokens": kv_tokens})
        };
        let engines = [
            engine("10.0.0.1:80", 3200),
            engine("10.0.0.1:81", 6400),
            engine("10.0.0.2:80", 3200),
        ];
        let pool = serde_json::from_value(json!({"endpoints": engines, "troubles": []})).unwrap();
        let endpoints = [
            endpoint("10.0.0.1", LearningPhase::Linking, 0, 7),
            endpoint("10.0.0.1:81", LearningPhase::Checking, 40, 90),
            endpoint("10.0.0.2", LearningPhase::Checking, 5, 150),
            endpoint("10.0.0.3", LearningPhase::Done, 0, 100),
            EndpointInfo::default(),
        ];

        let learning = FleetLearningProgress::of(&endpoints, Some(&pool)).unwrap();
        assert_eq!(
            learning.summary,
            "learning the caches of 3 of 5 endpoints: 2 checking, 1 linking"
        );
        let publishers = learning.publishers.iter();
        assert_eq!(
            Vec::from_iter(publishers.map(|publisher| publisher.progress.as_str())),
            [
                "checking 5%: 150 blocks listed, 100 fit, 12 waiting",
                "checking 40%: 90 of 200 blocks listed, 12 waiting",
                "linking: 7 blocks listed, 12 waiting",
            ]
        );
        assert!(FleetLearningProgress::of(&endpoints[3..], None).is_none());
    }
}
