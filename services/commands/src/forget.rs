//! `kvatlas forget`: removes a departed endpoint from the store.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use proto_model::Endpoint;
use serde_json::json;

use crate::cli::ForgetArgs;

/// Sends the removal to an ingestor or a standalone. Exits with status 1 if the store does not know
/// the endpoint.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the result is this command's output"
)]
pub(crate) async fn run(args: ForgetArgs) -> Result<ExitCode> {
    let endpoint: Endpoint = args.endpoint.parse().context("the endpoint")?;
    let url = format!("{}/v1/endpoints", args.ask.http_url());
    let rank = args
        .rank
        .map_or_else(String::new, |rank| format!("&rank={rank}"));
    // Zones of IPv6 addresses have a `%`.
    let request_url = format!("{url}?endpoint={endpoint}{rank}").replace('%', "%25");

    match args.ask.http("DELETE", &request_url, None).await? {
        (200..=299, _) => {}
        (404, text) => {
            eprintln!("kvatlas: {}", text.trim());
            return Ok(ExitCode::from(1));
        }
        (405, _) => bail!(
            "{url} takes no removals; it may be a scorer's: ask an ingestor, --http http://INGESTOR:7501"
        ),
        (status, text) => bail!("DELETE {url}: {status}: {}", text.trim()),
    }

    if args.ask.json {
        println!("{}", json!({ "forgotten": endpoint.to_string() }));
    } else if let Some(rank) = args.rank {
        println!("rank {rank} of {endpoint} is forgotten");
    } else {
        println!("{endpoint} is forgotten");
    }
    Ok(ExitCode::SUCCESS)
}
