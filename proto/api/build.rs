//! Compiles the `.proto` files without a `protoc` on the machine.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;
use tonic_prost_build::Builder;

const FILES: &[&str] = &[
    "kvatlas/v1/scorer.proto",
    "kvatlas/v1/operators.proto",
    "kvatlas/v1/pick.proto",
    "kvatlas/v1/drains.proto",
    "kvatlas/v1/index.proto",
    "kvatlas/v1/live.proto",
    "kvatlas/v1/news.proto",
    "kvatlas/v1/raft.proto",
    "kvatlas/v1/routes.proto",
    "kvatlas/v1/store.proto",
    "kvatlas/v1/store_admin.proto",
    "kvatlas/v1/ticket.proto",
    "indexer/v1/indexer.proto",
    "kv_indexer/v1/kv_indexer.proto",
];

const JSON: &str = "#[derive(serde::Serialize, serde::Deserialize)]";
const READ_JSON: &str = "#[derive(serde::Deserialize)] #[serde(deny_unknown_fields)]";

/// Answers that HTTP and the commands write in JSON, with every field under its own name.
const ANSWERS: [&str; 28] = [
    "PickResponse",
    "PickedEndpoint",
    "PickError",
    "PickSource",
    "PickPrefill",
    "PickBatchResponse",
    "PickReportResponse",
    "ScoreResponse",
    "EndpointScore",
    "MediumTokens",
    "RouteKeys",
    "StoreStanding",
    "PeerStanding",
    "PeerStats",
    "PeerEngines",
    "ListEndpointsResponse",
    "EndpointInfo",
    "LearningInfo",
    "MediumBlocks",
    "Space",
    "StatsResponse",
    "StoreStats",
    "ModelInfo",
    "ModelRendering",
    "PromptRendering",
    "ScoreError",
    "PrefixTrace",
    "RouteReportResponse",
];

/// The exceptions, by their serde attribute. The functions are in `src/json.rs`.
const ANSWER_FIELDS: [(&str, &[&str]); 15] = [
    (
        "skip",
        &[
            "ScoreResponse.block_size",
            "ScoreResponse.error",
            "Space.lookahead",
            "Space.group",
            "Space.anchor",
            "StatsResponse.left_out",
            "StatsResponse.trouble",
            "StoreStats.trouble",
        ],
    ),
    (
        r#"skip_serializing_if = "crate::json::is_default""#,
        &[
            "ScoreResponse.request_id",
            "ScoreResponse.prompt_tokens_estimated",
            "ScoreResponse.stores",
            "ScoreResponse.token_ids",
            "ScoreResponse.route_keys",
            "ScoreResponse.prompt_blocks",
            "ScoreResponse.ticket",
            "ScoreResponse.estimated_prompt_tokens",
            "ScoreResponse.no_tokens",
            "ScoreResponse.trace",
            "EndpointScore.estimated_tokens",
            "EndpointScore.estimated_blocks",
            "ListEndpointsResponse.stores",
            "StatsResponse.stores",
            "ModelInfo.tokenizer_error",
            "ModelInfo.commit",
            "ModelInfo.token_difference",
            "PickResponse.error",
            "PickResponse.source",
            "PickResponse.prefill",
            "PickError.field",
            "ModelInfo.tokenizer_unneeded",
            "ModelInfo.tokens_from_engines",
            "ModelInfo.engine_error",
            "ScoreResponse.peers",
            "ScoreResponse.peer_states",
            "StatsResponse.peers",
            "ScoreResponse.renderings",
            "PromptRendering.prompt_tokens_estimated",
            "PromptRendering.token_ids",
            "PromptRendering.route_keys",
            "ModelInfo.renderings",
            "ScoreResponse.unlisted_blocks",
            "EndpointScore.weighted_tokens",
            "EndpointScore.servable_tokens",
            "EndpointScore.candidate",
            "EndpointScore.unheard_ms",
            "EndpointInfo.unheard_ms",
            "EndpointInfo.behind",
            "EndpointInfo.stored_cluster",
            "EndpointInfo.shared_tiers",
            "EndpointInfo.has_chunks",
            "PeerStanding.engines",
            "PeerStats.engines",
            "EndpointScore.learning",
            "EndpointInfo.learning",
            "EndpointScore.trust_reason",
            "EndpointInfo.trust_reason",
        ],
    ),
    ("flatten", &["StoreStats.standing"]),
    (
        r#"serialize_with = "crate::json::null_if_zero""#,
        &["ScoreResponse.prompt_tokens"],
    ),
    (
        r#"serialize_with = "crate::json::hexadecimal""#,
        &["Space.scope"],
    ),
    (
        r#"serialize_with = "crate::json::optional_key""#,
        &["PrefixTrace.last_held_key"],
    ),
    (
        r#"serialize_with = "crate::json::obstacle""#,
        &["PrefixTrace.obstacle"],
    ),
    (
        r#"serialize_with = "crate::json::keys""#,
        &["RouteKeys.keys"],
    ),
    (
        r#"serialize_with = "crate::json::trust""#,
        &["EndpointScore.trust", "EndpointInfo.trust"],
    ),
    (
        r#"serialize_with = "crate::json::trust_reason""#,
        &["EndpointScore.trust_reason", "EndpointInfo.trust_reason"],
    ),
    (
        r#"serialize_with = "crate::json::phase""#,
        &["EndpointScore.learning", "LearningInfo.phase"],
    ),
    (
        r#"serialize_with = "crate::json::peer_state""#,
        &["PeerStanding.state", "PeerStats.state"],
    ),
    (
        r#"serialize_with = "crate::json::extent""#,
        &["ScoreResponse.prompt_extent"],
    ),
    (
        r#"serialize_with = "crate::json::profile""#,
        &[
            "EndpointScore.profile",
            "RouteKeys.profile",
            "Space.profile",
        ],
    ),
    (
        r#"serialize_with = "crate::json::state""#,
        &[
            "ScoreResponse.state",
            "StoreStanding.state",
            "StatsResponse.state",
        ],
    ),
];

fn main() -> Result<(), Box<dyn Error>> {
    let include = ["..", "../compat", "../internal"].map(PathBuf::from);
    for folder in ["../kvatlas", "../compat", "../internal"] {
        println!("cargo:rerun-if-changed={folder}");
    }

    let descriptors = protox::compile(FILES, &include)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    // A drain is rare, and must not make every delta larger.
    let mut builder = tonic_prost_build::configure()
        .codec_path("crate::codec::CountingCodec")
        .boxed(".kvatlas.v1.Delta.change.drain_began")
        .boxed(".kvatlas.v1.Delta.change.question_asked");
    builder = with_json_answers(builder);
    builder = with_json_decisions(builder);
    builder = with_json_requests(builder);
    builder = with_shared_buffers(builder);
    builder = with_own_decoders(builder);
    builder = without_secrets_in_debug(builder);
    builder.compile_fds(descriptors)?;

    compile_encoded_scorer(&include, out.join("encoded"))
}

/// Only the server of `Scorer`, with other types for its requests and answers.
fn compile_encoded_scorer(include: &[PathBuf], out: PathBuf) -> Result<(), Box<dyn Error>> {
    std::fs::create_dir_all(&out)?;
    tonic_prost_build::configure()
        .build_client(false)
        .out_dir(out)
        .extern_path(".kvatlas.v1", "crate::v1")
        .extern_path(".kvatlas.v1.ScoreRequest", "crate::EncodedScoreRequest")
        .extern_path(".kvatlas.v1.ScoreResponse", "crate::EncodedScoreResponse")
        .compile_fds(protox::compile(["kvatlas/v1/scorer.proto"], include)?)?;
    Ok(())
}

fn with_json_answers(mut builder: Builder) -> Builder {
    for answer in ANSWERS {
        let path = format!(".kvatlas.v1.{answer}");
        builder = builder.type_attribute(path, "#[derive(serde::Serialize)]");
    }

    for (attribute, fields) in ANSWER_FIELDS {
        for field in fields {
            let path = format!(".kvatlas.v1.{field}");
            builder = builder.field_attribute(path, format!("#[serde({attribute})]"));
        }
    }

    builder
}

/// Decisions are explained in JSON with the fields that they are reported with.
fn with_json_decisions(builder: Builder) -> Builder {
    builder
        .type_attribute(".kvatlas.v1.Decision", JSON)
        .type_attribute(".kvatlas.v1.DecisionResult", JSON)
        .type_attribute(".kvatlas.v1.ConsideredEndpoint", JSON)
        .type_attribute(".kvatlas.v1.ConsideredPeer", JSON)
        .type_attribute(".kvatlas.v1.Causes", JSON)
        .type_attribute(".kvatlas.v1.RequestTokens", JSON)
        .type_attribute(".kvatlas.v1.Causes", "#[serde(default)]")
        .field_attribute(".kvatlas.v1.Decision.is_reported", "#[serde(default)]")
        .field_attribute(".kvatlas.v1.Decision.has_exact_events", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.trace", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.held_prefix_removed", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.holders_ended", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.upper_bound", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.block_size", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.marks", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.number", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.token_seconds", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.reported_before", "#[serde(skip)]")
        .field_attribute(".kvatlas.v1.Decision.prediction", "#[serde(skip)]")
        .field_attribute(
            ".kvatlas.v1.ConsideredEndpoint.attention_only_tokens",
            "#[serde(default)]",
        )
        .field_attribute(
            ".kvatlas.v1.ConsideredEndpoint.peer",
            r#"#[serde(default, skip_serializing_if = "Option::is_none")]"#,
        )
}

/// These messages are parts of the body of `POST /v1/score`.
fn with_json_requests(builder: Builder) -> Builder {
    builder
        .type_attribute(".kvatlas.v1.MediaItem", READ_JSON)
        .type_attribute(".kvatlas.v1.MediumWeights", READ_JSON)
        .type_attribute(".kvatlas.v1.Estimation", READ_JSON)
        .field_attribute(".kvatlas.v1.Estimation", "#[serde(default)]")
}

/// Prompts, log entries and reports stay in the buffer that they arrived in, and are not copied.
fn with_shared_buffers(builder: Builder) -> Builder {
    builder
        .bytes(".kvatlas.v1.ScoreRequest")
        .bytes(".kvatlas.v1.PickRequest")
        .bytes(".kvatlas.v1.RaftAppendRequest")
        .bytes(".kvatlas.v1.RaftCall")
        .bytes(".kvatlas.v1.RaftReply")
        .bytes(".kvatlas.v1.RaftSnapshotPiece")
        .bytes(".kvatlas.v1.ProcessMessage")
        .bytes(".kvatlas.v1.RelayRequest")
        .bytes(".kvatlas.v1.RelayResponse")
        .bytes(".kvatlas.v1.RelayEnginesResponse")
        .bytes(".kvatlas.v1.Envelope")
        .bytes(".kvatlas.v1.PickerNews")
        .bytes(".kvatlas.v1.Decision.marks")
        .bytes(".kvatlas.v1.ScoreTicket.marks")
}

/// A batch is decoded within a limit on memory, and deltas and token ids by faster decoders.
fn with_own_decoders(builder: Builder) -> Builder {
    builder
        .extern_path(".kvatlas.v1.AppendRequest", "crate::AppendRequest")
        .extern_path(".kvatlas.v1.Changes", "crate::v1::Changes")
        .extern_path(".kvatlas.v1.TokenIds", "crate::v1::TokenIds")
}

/// A user's text and salt must not be printable by accident.
fn without_secrets_in_debug(builder: Builder) -> Builder {
    builder.skip_debug([
        ".kvatlas.v1.ScoreRequest",
        ".kvatlas.v1.ScoreRequest.input",
        ".kvatlas.v1.PickRequest",
        ".kvatlas.v1.PickBatchRequest",
        ".indexer.v1.GetPodScoresRequest",
    ])
}
