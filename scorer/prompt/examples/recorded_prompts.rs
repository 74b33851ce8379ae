//! Compares the prompts made here with those that real engines made.
//!
//! ```text
//! cargo run -p scorer-prompt --example recorded_prompts -- RECORDINGS TOKENIZERS [CASE]
//! ```
//! `RECORDINGS` has files `vVERSION-MODEL.jsonl`: a request per line with the token ids
//! that this version of vLLM made of it, or its refusal. `TOKENIZERS` has a folder `MODEL`
//! for each, with `tokenizer.json`, `tokenizer_config.json` and `config.json`. With `CASE`,
//! both prompts of that case are printed. Fails if a prompt differs.

#![expect(clippy::print_stdout, reason = "the comparison is the output")]

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::fs;
use std::path::Path;

use scorer_prompt::{
    ChatApiKind, Clock, CompletionRequest, Engine, Model, PartlyParsedChatBody, RequestLimits,
    ServingSettings,
};
use serde_json::Value;

/// 2026-12-18, the day of the recordings: some prompts hold the date.
const RECORDED: i64 = 1_797_552_000;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [recordings, tokenizers, case @ ..] = &arguments[..] else {
        return Err("give the folder of the recordings and that of the tokenizers".into());
    };

    let mut files: Vec<_> = fs::read_dir(recordings)?.collect::<Result<_, _>>()?;
    files.sort_by_key(fs::DirEntry::file_name);

    let mut differ = 0;
    for file in files {
        let name = file.file_name().to_string_lossy().into_owned();
        let Some((version, model)) = name
            .strip_prefix('v')
            .and_then(|name| name.strip_suffix(".jsonl")?.split_once('-'))
        else {
            continue;
        };

        let options = ServingSettings {
            engine: Engine::Vllm(Some(version.parse()?)),
            clock: Clock::from_fn(|| RECORDED),
            max_model_len: Some(32_768),
            ..ServingSettings::default()
        };
        let directory = Path::new(tokenizers).join(model);
        let model = Model::from_directory(model, &directory, options)?;

        let lines = fs::read_to_string(file.path())?;
        match case.first() {
            Some(case) => show(&name, &model, &lines, case, &vocabulary(&directory)?)?,
            None => differ += compare(&name, &model, &lines)?,
        }
    }

    if differ > 0 {
        return Err(format!("{differ} prompts differ").into());
    }
    Ok(())
}

/// A recorded request with what the engine made of it, and what is made of it here.
struct Outcome {
    path: String,
    case: String,
    engine: Result<Vec<Vec<u32>>, String>,
    here: Result<Vec<Vec<u32>>, String>,
}

fn outcomes<'a>(
    model: &'a Model,
    lines: &'a str,
) -> impl Iterator<Item = Result<Outcome, Box<dyn Error>>> + 'a {
    lines.lines().map(|line| {
        let record: Value = serde_json::from_str(line)?;
        let text = |name: &str| record[name].as_str().unwrap_or_default().to_owned();
        let engine = match &record["prompt_token_ids"] {
            Value::Null => Err(record["error"].to_string()),
            ids if ids[0].is_array() => Ok(serde_json::from_value(ids.clone())?),
            ids => Ok(vec![serde_json::from_value(ids.clone())?]),
        };
        let path = text("path");
        let here = prompts(model, &path, record["body"].to_string().as_bytes());
        Ok(Outcome {
            case: text("case"),
            engine,
            here: here.map_err(|error| error_chain(&*error)),
            path,
        })
    })
}

fn error_chain(error: &(dyn Error + 'static)) -> String {
    let cause = error.source().map(error_chain);
    cause.map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// How many prompts of a file differ.
fn compare(file: &str, model: &Model, lines: &str) -> Result<usize, Box<dyn Error>> {
    let mut equal: BTreeMap<String, usize> = BTreeMap::new();
    let mut differ = 0;
    let mut refused = 0;
    let mut answered = 0;

    for outcome in outcomes(model, lines) {
        let Outcome {
            path,
            case,
            engine,
            here,
        } = outcome?;
        let difference = match (engine, here) {
            (Ok(engine), Ok(here)) if engine == here => {
                *equal.entry(path).or_default() += 1;
                continue;
            }
            (Ok(engine), Ok(here)) => {
                let tokens = [engine, here].map(|ids| ids.concat().len());
                format!("tokens at the engine and here: {tokens:?}")
            }
            (Ok(_), Err(error)) => error,
            (Err(_), Err(_)) => {
                refused += 1;
                continue;
            }
            (Err(error), Ok(_)) => {
                answered += 1;
                let error: String = error.chars().take(160).collect();
                println!("{file} {path} {case}: answered; the engine says {error}");
                continue;
            }
        };
        differ += 1;
        println!("{file} {path} {case}: {difference}");
    }

    println!(
        "{file}: {equal:?} equal, {differ} differ; refused by the engine: {refused} refused here, {answered} answered"
    );
    Ok(differ)
}

/// Prints both prompts of a case.
fn show(
    file: &str,
    model: &Model,
    lines: &str,
    case: &str,
    tokens: &HashMap<u64, String>,
) -> Result<(), Box<dyn Error>> {
    let text = |ids: Vec<Vec<u32>>| {
        let token = |id: &u32| tokens.get(&u64::from(*id)).map_or("?", String::as_str);
        let prompts: Vec<String> = ids
            .iter()
            .map(|ids| ids.iter().map(token).collect())
            .collect();
        prompts
            .join("\n---\n")
            .replace('\u{120}', " ")
            .replace('\u{10a}', "\n")
    };

    for outcome in outcomes(model, lines) {
        let outcome = outcome?;
        if outcome.case == case {
            let [engine, here] =
                [outcome.engine, outcome.here].map(|ids| ids.map_or_else(|error| error, text));
            println!("=== {file} at the engine\n{engine}\n=== here\n{here}");
        }
    }
    Ok(())
}

/// Token ids to tokens.
fn vocabulary(directory: &Path) -> Result<HashMap<u64, String>, Box<dyn Error>> {
    let file: Value = serde_json::from_slice(&fs::read(directory.join("tokenizer.json"))?)?;
    let own = file["model"]["vocab"]
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(token, id)| Some((id.as_u64()?, token.clone())));
    let added = file["added_tokens"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|token| Some((token["id"].as_u64()?, token["content"].as_str()?.to_owned())));
    Ok(own.chain(added).collect())
}

/// The token ids of each prompt of a body.
fn prompts(model: &Model, path: &str, body: &[u8]) -> Result<Vec<Vec<u32>>, Box<dyn Error>> {
    let limits = RequestLimits::default();
    let interface = match path {
        "/v1/completions" => {
            let prompts = model.completion(CompletionRequest::parse(body, &limits)?)?;
            return Ok(prompts.into_iter().map(|prompt| prompt.token_ids).collect());
        }
        "/v1/chat/completions" => ChatApiKind::Completions,
        "/v1/responses" => ChatApiKind::Responses,
        "/v1/messages" => ChatApiKind::Messages,
        _ => return Err("no such path".into()),
    };
    let chat = model.read_chat(PartlyParsedChatBody::read(interface, body, &limits)?)?;
    Ok(vec![model.chat(chat)?.token_ids])
}
