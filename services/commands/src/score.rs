//! `kvatlas score`: scores one prompt at a running scorer.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use proto_api::v1::score_request::Input;
use proto_api::v1::{EndpointScore, PromptExtent, ScoreRequest, ScoreResponse, TokenIds};

use crate::cli::{ScoreArgs, ScoreInput};
use crate::client::{scorer_client, status_error};
use crate::progress::ProgressLine;
use crate::table::{AttentionColumn, Table, escaped, reason_cell, reason_heading};

/// The largest request body that is read from a file.
const BODY_LIMIT: u64 = 64 << 20;

#[expect(clippy::print_stdout, reason = "the answer is this command's output")]
pub(crate) async fn run(args: ScoreArgs) -> Result<()> {
    let request = ScoreRequest {
        model: args.model.unwrap_or_default(),
        input: Some(input(args.input)?),
        cache_salt: args.cache_salt,
        candidates: args.candidate,
        ..Default::default()
    };

    let server = &args.ask.grpc_url().await?;
    let connection = args.ask.connect(server).await?;
    let progress = ProgressLine::of("waiting for the scorer, which may be loading the model");
    let answer = scorer_client(connection)
        .score(request)
        .await
        .map_err(|status| args.ask.explain_refusal(status_error(&status, server)))?
        .into_inner();
    drop(progress);

    if args.ask.json {
        let mut json = serde_json::to_value(&answer)?;
        json["prompt_tokens"] = answer.prompt_tokens.into();
        println!("{json}");
    } else {
        print_table(&answer);
    }
    Ok(())
}

fn input(input: ScoreInput) -> Result<Input> {
    Ok(if let Some(text) = input.prompt {
        Input::Text(text)
    } else if let Some(path) = input.chat {
        Input::Chat(read(&path)?.into())
    } else if let Some(path) = input.responses {
        Input::Responses(read(&path)?.into())
    } else if let Some(path) = input.messages {
        Input::Messages(read(&path)?.into())
    } else {
        Input::Tokens(TokenIds { ids: input.tokens })
    })
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    if path == Path::new("-") {
        std::io::stdin()
            .lock()
            .take(BODY_LIMIT + 1)
            .read_to_end(&mut body)
            .context("standard input")?;
    } else {
        let file = std::fs::File::open(path)
            .with_context(|| format!("cannot open the request body {}", path.display()))?;
        file.take(BODY_LIMIT + 1).read_to_end(&mut body)?;
    }

    ensure!(
        body.len() as u64 <= BODY_LIMIT,
        "the request body {} exceeds {} MiB",
        path.display(),
        BODY_LIMIT >> 20
    );
    Ok(body)
}

#[expect(clippy::print_stdout, reason = "the answer is this command's output")]
fn print_table(answer: &ScoreResponse) {
    println!(
        "model {}  prompt {} tokens{}  revision {}  age {} ms",
        escaped(&answer.model),
        answer.prompt_tokens,
        match answer.prompt_extent() {
            PromptExtent::UntilMedia => " before its first image or other multimodal input",
            PromptExtent::FirstPrompt => " in the first of several",
            PromptExtent::Whole | PromptExtent::Unspecified => "",
        },
        answer.revision,
        answer.age_ms
    );

    for warning in &answer.warnings {
        println!("warning: {}", escaped(warning));
    }
    for candidate in &answer.unknown_candidates {
        println!(
            "warning: candidate {} is not known to serve this model; see `kvatlas endpoints`",
            escaped(candidate)
        );
    }

    print!("{}", matches_table(answer));
}

/// This cluster's endpoints, then its peers.
fn matches_table(answer: &ScoreResponse) -> String {
    if answer.endpoints.is_empty() && answer.peers.is_empty() {
        return "no endpoint holds any block of this prompt\n".to_owned();
    }

    let reason = reason_heading(answer.endpoints.iter().map(EndpointScore::trust_reason));
    let rows = answer.endpoints.iter().chain(&answer.peers);
    let attention = AttentionColumn::of(rows.map(EndpointScore::attention_only_tokens));
    let mut table = Table::new([
        "endpoint",
        "rank",
        "reusable",
        attention.heading(),
        "gpu",
        "cpu",
        "disk",
        "remote",
        "score",
        "trust",
        reason,
    ]);
    let own = answer.endpoints.iter().map(|endpoint| {
        (
            format!("{}/{}", endpoint.cluster, endpoint.address),
            endpoint,
        )
    });
    let peers = answer
        .peers
        .iter()
        .map(|peer| (format!("peer {}", peer.cluster), peer));

    for (name, endpoint) in own.chain(peers) {
        let medium = endpoint.by_medium.unwrap_or_default();
        table.row([
            name,
            endpoint.rank.to_string(),
            endpoint.reusable_tokens.to_string(),
            attention.cell(endpoint.attention_only_tokens()),
            medium.gpu.to_string(),
            medium.cpu.to_string(),
            medium.disk.to_string(),
            medium.remote.to_string(),
            format!("{:.3}", endpoint.score),
            endpoint.trust().as_str().to_owned(),
            reason_cell(endpoint.trust_reason()),
        ]);
    }
    table.render() + attention.legend()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_holds_the_prompt_is_listed() {
        let mut answer = ScoreResponse::default();
        assert!(matches_table(&answer).starts_with("no endpoint"));

        answer.peers.push(EndpointScore {
            cluster: "ohio".to_owned(),
            reusable_tokens: 4096,
            ..Default::default()
        });
        let text = matches_table(&answer);

        assert!(
            text.contains("peer ohio") && text.contains("4096"),
            "{text}"
        );
    }

    #[test]
    fn score_table_shows_attention_blocks_without_a_hit() {
        let holder = EndpointScore {
            block_size: 528,
            matched_tokens: 4224,
            ..Default::default()
        };

        let text = matches_table(&ScoreResponse {
            endpoints: vec![holder],
            ..Default::default()
        });

        for words in ["reusable  attention", "0       4224", "Mamba state"] {
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn a_body_beyond_the_limit_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes_read = |bytes| {
            file.as_file().set_len(bytes).unwrap();
            read(file.path()).map(|body| body.len() as u64)
        };
        assert_eq!(bytes_read(BODY_LIMIT).unwrap(), BODY_LIMIT);
        let refused = bytes_read(BODY_LIMIT + 1).unwrap_err().to_string();
        assert!(refused.contains("exceeds 64 MiB"), "{refused}");
    }
}
