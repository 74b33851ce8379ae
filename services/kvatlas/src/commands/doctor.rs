//! `kvatlas doctor`: fetches the reports of running processes, and prints the findings in them.

mod engine;
mod processes;

use std::process::ExitCode;

use anyhow::Result;
use common_server::diagnosis::{Diagnosis, Level};
use proto_api::v1::{EndpointInfo, ModelInfo, StatsRequest, StatsResponse};

pub(crate) use self::engine::KEY_VARIABLE;
use crate::commands::client::{self, AuthorizedChannel, status_error};
use crate::commands::progress::Progress;
use crate::commands::table::escaped;
use crate::config::cli::DoctorArgs;
use crate::findings::{Evidence, examine};

/// Exits with status 1 if there is any finding.
#[expect(
    clippy::print_stdout,
    reason = "the diagnosis is this command's output"
)]
pub(crate) async fn run(args: DoctorArgs) -> Result<ExitCode> {
    let scorer_url = args.ask.grpc_url().await?;
    let connection = args.ask.connect(&scorer_url).await?;
    let (endpoints, stats) = fetch_index(connection.clone(), &scorer_url).await?;
    let endpoint_count = endpoints.len();
    let models = stats.models.clone();

    let (of_processes, ingestors) = processes::fetch_reports(&args).await;
    let mut found = examine(Evidence {
        index: Some((endpoints, stats)),
        ingestors,
        of_processes,
        pool: processes::fetch_pool(&args.ask).await,
        silent_after_s: args.silent_after,
    });

    if let Some(url) = &args.engine {
        let engine = engine::Engine::new(url, args.engine_key_file.clone())?;
        let _progress = Progress::of(format!("comparing tokens with {url}"));
        found
            .extend(engine::compare(engine, args.model.as_deref(), connection, &scorer_url).await?);
    }

    if args.ask.json {
        println!("{}", serde_json::to_string(&found)?);
    } else {
        print!("{}", as_text(&found, endpoint_count, &models));
    }

    if found.is_empty() {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

async fn fetch_index(
    connection: AuthorizedChannel,
    url: &str,
) -> Result<(Vec<EndpointInfo>, StatsResponse)> {
    let _progress = Progress::of("reading the lists of endpoints and models");
    let mut index = client::index(connection);

    let endpoints = client::endpoints(&mut index, url).await?;
    let stats = index
        .stats(StatsRequest {})
        .await
        .map_err(|status| status_error(&status, url))?;
    Ok((endpoints, stats.into_inner()))
}

fn as_text(found: &[Diagnosis], endpoint_count: usize, models: &[ModelInfo]) -> String {
    let mut text: String = found.iter().map(format_finding).collect();

    for model in models.iter().filter(|model| !model.commit.is_empty()) {
        text += &format!(
            "model {}: files of commit {}\n",
            escaped(&model.name),
            model.commit
        );
    }

    text += &format!(
        "{endpoint_count} endpoints, {} models, {} findings\n",
        models.len(),
        found.len()
    );
    text
}

fn format_finding(diagnosis: &Diagnosis) -> String {
    let level = match diagnosis.level {
        Level::Warning => "warning",
        Level::Error => "error",
    };
    format!(
        "{level}: {}\n  seen:     {}\n  expected: {}\n  mend:     {}\n\n",
        escaped(&diagnosis.subject),
        escaped(&diagnosis.seen),
        escaped(&diagnosis.expected),
        escaped(&diagnosis.advice)
    )
}
