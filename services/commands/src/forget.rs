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
    let (endpoint, rank) = endpoint_and_rank(&args.endpoint, args.rank)?;
    let url = format!("{}/v1/endpoints", args.ask.http_url());
    let of_rank = rank.map_or_else(String::new, |rank| format!("&rank={rank}"));
    // Zones of IPv6 addresses have a `%`.
    let request_url = format!("{url}?endpoint={endpoint}{of_rank}").replace('%', "%25");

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
    } else if let Some(rank) = rank {
        println!("rank {rank} of {endpoint} is forgotten");
    } else {
        println!("{endpoint} is forgotten");
    }
    Ok(ExitCode::SUCCESS)
}

/// Findings name a publisher as `CLUSTER/ADDRESS#RANK`.
fn endpoint_and_rank(name: &str, rank_flag: Option<u32>) -> Result<(Endpoint, Option<u32>)> {
    let Some((endpoint, rank)) = name.split_once('#') else {
        return Ok((name.parse().context("the endpoint")?, rank_flag));
    };

    let rank: u32 = rank.parse().context("the rank after #")?;
    if rank_flag.is_some_and(|flag| flag != rank) {
        bail!("{name} has another rank than --rank; give only one of them");
    }
    Ok((endpoint.parse().context("the endpoint")?, Some(rank)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forget_takes_a_publishers_name_as_findings_print_it() {
        let read = |name, flag| endpoint_and_rank(name, flag).ok();
        let endpoint: Endpoint = "c/10.0.0.1:8000".parse().unwrap();

        assert_eq!(
            read("c/10.0.0.1:8000#2", None),
            Some((endpoint.clone(), Some(2)))
        );
        assert_eq!(
            read("c/10.0.0.1:8000", Some(1)),
            Some((endpoint.clone(), Some(1)))
        );
        assert_eq!(read("c/10.0.0.1:8000", None), Some((endpoint, None)));
        assert_eq!(read("c/10.0.0.1:8000#2", Some(1)), None);
        assert_eq!(read("c/10.0.0.1:8000#", None), None);
    }
}
