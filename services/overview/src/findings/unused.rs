//! Reports the configured models and shared cache tiers that do not appear in the index.

use std::net::SocketAddr;

use common_server::finding::{Finding, FindingKind, Level, some_names};
use proto_api::Candidate;
use proto_api::v1::EndpointInfo;
use scorer_server::SharedTierSettings;

use super::ClusterDiagnosticSnapshot;

/// A mistyped engine of a shared tier would never be scored with the tier's blocks.
pub(super) fn unknown_tier_endpoints(
    evidence: &ClusterDiagnosticSnapshot,
    index: &[EndpointInfo],
) -> Vec<Finding> {
    // Without a pool, an idle engine is unknown too.
    let ingested = evidence.ingestors.iter().flat_map(|report| &report.engines);
    let routed = evidence.pool.iter().flat_map(|pool| &pool.endpoints);
    let mut pooled: Vec<_> = ingested.map(|engine| engine.address).collect();
    pooled.extend(routed.map(|endpoint| endpoint.address));
    if pooled.is_empty() {
        return Vec::new();
    }

    let is_known = |named: Candidate| {
        let is_pooled = pooled.iter().any(|address| names_address(&named, *address));
        is_pooled || index.iter().any(|endpoint| names_indexed(&named, endpoint))
    };
    let finding = |tier: &SharedTierSettings| {
        let mut unknown: Vec<_> = tier.endpoints.iter().map(String::as_str).collect();
        unknown.retain(|name| !name.parse().is_ok_and(is_known));

        (!unknown.is_empty()).then(|| Finding {
            level: Level::Warning,
            kind: FindingKind::UnknownTierEngine,
            subject: format!("shared tier {}", tier.medium),
            seen: format!("neither a pool nor the index has {}", some_names(&unknown)),
            expected: "the addresses of engines, as `kvatlas endpoints` lists them".to_owned(),
            fix: "correct scorer.shared_tiers, or add the engine to the pool".to_owned(),
        })
    };
    evidence.shared_tiers.iter().filter_map(finding).collect()
}

/// The name may leave out the port.
fn names_address(named: &Candidate, address: SocketAddr) -> bool {
    let text = named.address();
    text.parse() == Ok(address) || text.parse() == Ok(address.ip())
}

fn names_indexed(named: &Candidate, indexed: &EndpointInfo) -> bool {
    let named_address = named.address();
    let indexed_address = indexed.address.as_str();
    let is_in_cluster = named
        .cluster()
        .is_none_or(|cluster| cluster == indexed.cluster);

    // Either may leave out the port.
    let has_address = named_address == indexed_address
        || named_address == Candidate::host_of(indexed_address)
        || indexed_address == Candidate::host_of(named_address);
    is_in_cluster && has_address
}

/// These are no findings, because a model may be scaled to zero, and a tier may get only evicted blocks.
pub(super) fn hints(evidence: &ClusterDiagnosticSnapshot) -> Vec<String> {
    let Some((index, stats)) = &evidence.index else {
        return Vec::new();
    };
    let mut hints = Vec::new();

    for tier in &evidence.shared_tiers {
        if has_blocks(index, "gpu") && !has_blocks(index, &tier.medium) {
            hints.push(format!(
                "The index has no block in the shared tier {}. If the engines write to it, turn on \
                 the tier's KV events.",
                tier.medium
            ));
        }
    }

    // An engine without events may serve a model under an alias, which only the index resolves.
    let is_index_complete = !index.is_empty() && evidence.coverage.unindexed.is_empty();
    let is_routed = |model: &String| {
        let mut endpoints = evidence.pool.iter().flat_map(|pool| &pool.endpoints);
        endpoints.any(|endpoint| endpoint.models.contains(model))
    };
    let unserved: Vec<_> = stats
        .models
        .iter()
        .filter(|model| model.publishers == 0 && !is_routed(&model.name))
        .map(|model| model.name.as_str())
        .collect();
    if is_index_complete && !unserved.is_empty() {
        hints.push(format!(
            "No engine in the index serves {}. A model's name or alias must be the engines' served \
             model name.",
            some_names(&unserved)
        ));
    }
    hints
}

fn has_blocks(index: &[EndpointInfo], medium: &str) -> bool {
    let mut counts = index.iter().filter_map(|endpoint| endpoint.blocks.as_ref());
    counts.any(|blocks| match medium {
        "gpu" => blocks.gpu > 0,
        "cpu" => blocks.cpu > 0,
        "disk" => blocks.disk > 0,
        _ => blocks.remote > 0,
    })
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{MediumBlocks, ModelInfo, StatsResponse};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_unused_models_tiers_and_tier_endpoints_are_reported() {
        let index = vec![EndpointInfo {
            cluster: "c".to_owned(),
            address: "10.0.0.1:8000".to_owned(),
            blocks: Some(MediumBlocks {
                gpu: 1,
                cpu: 1,
                ..MediumBlocks::default()
            }),
            ..EndpointInfo::default()
        }];
        let models = [("served", 1), ("typo", 0)].map(|(name, publishers)| ModelInfo {
            name: name.to_owned(),
            publishers,
            ..ModelInfo::default()
        });
        let stats = StatsResponse {
            models: models.into(),
            ..StatsResponse::default()
        };

        let report = json!({"findings": [], "publishers": [],
            "engines": [{"address": "10.0.0.2:8000", "can_publish": true}]});
        let tiers = json!([{"medium": "cpu"},
            {"medium": "disk", "endpoints": ["c/10.0.0.1", "10.0.0.2", "10.0.0.2:80"]}]);
        let evidence = ClusterDiagnosticSnapshot {
            index: Some((index.clone(), stats)),
            ingestors: vec![from_value(report).unwrap()],
            shared_tiers: from_value(tiers).unwrap(),
            ..ClusterDiagnosticSnapshot::default()
        };

        let [found] = unknown_tier_endpoints(&evidence, &index)
            .try_into()
            .unwrap();
        assert_eq!(found.seen, "neither a pool nor the index has 10.0.0.2:80");

        let [of_tier, of_model] = hints(&evidence).try_into().unwrap();
        assert!(of_tier.contains("shared tier disk."), "{of_tier}");
        assert!(of_model.contains("serves typo."), "{of_model}");
    }
}
