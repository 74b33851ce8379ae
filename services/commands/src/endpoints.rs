//! `kvatlas endpoints`: the known endpoints with their blocks, freshness and trust.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use proto_api::v1::EndpointInfo;

use crate::cli::AskArgs;
use crate::client::{index_client, list_endpoints};
use crate::progress::Progress;
use crate::table::{Table, ago};

#[expect(clippy::print_stdout, reason = "the list is this command's output")]
pub(crate) async fn run(args: AskArgs) -> Result<()> {
    let server = args.grpc_url().await?;
    let connection = args.connect(&server).await?;

    let progress = Progress::of("reading the list");
    let endpoints = list_endpoints(&mut index_client(connection), &server).await?;
    drop(progress);

    if args.json {
        println!("{}", serde_json::to_string(&endpoints)?);
    } else if endpoints.is_empty() {
        println!("no endpoint has published anything yet");
    } else {
        print!("{}", as_table(&endpoints));
    }
    Ok(())
}

fn as_table(endpoints: &[EndpointInfo]) -> String {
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
