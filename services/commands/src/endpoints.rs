//! `kvatlas endpoints`: the known endpoints with their blocks, freshness and trust.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use proto_api::v1::EndpointInfo;
use services_overview::{CacheSizes, learning_progress};

use crate::cli::ConnectionArgs;
use crate::client::{index_client, list_endpoints};
use crate::progress::ProgressLine;
use crate::table::{Table, ago, reason_cell, reason_heading};

#[expect(clippy::print_stdout, reason = "the list is this command's output")]
pub(crate) async fn run(args: ConnectionArgs) -> Result<()> {
    let server = args.grpc_url().await?;
    let connection = args.connect(&server).await?;

    let progress = ProgressLine::of("reading the list");
    let endpoints = list_endpoints(&mut index_client(connection), &server)
        .await
        .map_err(|error| args.explain_refusal(error))?;
    drop(progress);

    if args.json {
        println!("{}", serde_json::to_string(&endpoints)?);
    } else if endpoints.is_empty() {
        println!("no endpoint has published anything yet");
    } else {
        let sizes = fetch_cache_sizes(&args, &endpoints).await;
        print!("{}", as_table(&endpoints, &sizes));
    }
    Ok(())
}

async fn fetch_cache_sizes(args: &ConnectionArgs, endpoints: &[EndpointInfo]) -> CacheSizes {
    if has_learning(endpoints) && args.knows_http_url() {
        CacheSizes::of(args.fetch_pool().await.as_ref())
    } else {
        CacheSizes::default()
    }
}

fn has_learning(endpoints: &[EndpointInfo]) -> bool {
    endpoints.iter().any(|endpoint| endpoint.learning.is_some())
}

fn as_table(endpoints: &[EndpointInfo], sizes: &CacheSizes) -> String {
    let learning = if has_learning(endpoints) {
        "learning"
    } else {
        ""
    };
    let mut table = Table::new([
        "endpoint",
        "rank",
        "model",
        "trust",
        "gpu",
        "cpu",
        "disk",
        "remote",
        "block",
        "next",
        "lost",
        "last event",
        reason_heading(endpoints.iter().map(EndpointInfo::trust_reason)),
        learning,
    ]);

    for endpoint in endpoints {
        let blocks = endpoint.blocks.unwrap_or_default();
        table.row([
            format!("{}/{}", endpoint.cluster, endpoint.address),
            endpoint.rank.to_string(),
            endpoint.model.clone(),
            endpoint.trust().as_str().to_owned(),
            blocks.gpu.to_string(),
            blocks.cpu.to_string(),
            blocks.disk.to_string(),
            blocks.remote.to_string(),
            block_sizes(endpoint),
            endpoint.next_sequence.to_string(),
            endpoint.lost.to_string(),
            match endpoint.last_event_us {
                0 => "never".to_owned(),
                time => ago(Duration::from_micros(time)),
            },
            reason_cell(endpoint.trust_reason()),
            learning_progress(endpoint, sizes).unwrap_or_default(),
        ]);
    }
    table.render()
}

/// The distinct block sizes of the endpoint's key spaces, such as `16/64`.
fn block_sizes(endpoint: &EndpointInfo) -> String {
    let sizes: BTreeSet<u32> = endpoint
        .spaces
        .iter()
        .map(|space| space.block_size)
        .collect();
    let texts: Vec<String> = sizes.iter().map(u32::to_string).collect();
    texts.join("/")
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{LearningInfo, LearningPhase, TrustReason};

    use super::*;

    #[test]
    fn endpoints_table_appends_the_trust_reason_as_last_column() {
        let mut endpoint = EndpointInfo::default();
        endpoint.set_trust_reason(TrustReason::UpperBound);

        let text = as_table(&[endpoint], &CacheSizes::default());
        assert!(text.contains("last event  reason\n"), "{text}");
        assert!(text.ends_with("  upper_bound\n"), "{text}");
    }

    #[test]
    fn endpoints_table_appends_a_learning_column_only_when_needed() {
        let sizes = CacheSizes::default();
        let mut endpoints = [EndpointInfo::default()];
        assert!(as_table(&endpoints, &sizes).contains("last event\n"));

        endpoints[0].learning = Some(LearningInfo {
            phase: LearningPhase::Linking.into(),
            ..Default::default()
        });
        let text = as_table(&endpoints, &sizes);
        assert!(text.contains("  learning\n"), "{text}");
        assert!(text.ends_with("linking: 0 blocks listed, 0 waiting\n"));
    }
}
