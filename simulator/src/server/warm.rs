//! Fills an engine's cache at its start, as if it had served chats long before anybody subscribed to
//! its KV events.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::SimConfig;
use crate::engine::{CacheEvent, Engine, Extras, Submission};
use crate::publisher::Publisher;
use crate::{event_batch, unix_time};

/// The blocks that an old chat has after its system prompt.
const CHAT_BLOCKS: usize = 4;

/// Fills the cache with chats behind [`SimConfig::warm_system_prompts`], until it evicts. The replay
/// has lost the messages that stored the system prompts.
pub(super) async fn fill(
    config: &SimConfig,
    rank: usize,
    engine: &mut Engine,
    mut publisher: Option<&mut Publisher>,
) -> Result<()> {
    let mut prefixes = Vec::new();
    for system in &config.warm_system_prompts {
        let chat = json!({"messages": [
            {"role": "system", "content": system},
            {"role": "user", "content": "Earlier"},
        ]});
        let text = config
            .tokenizer
            .template
            .render(serde_json::from_value(chat)?)?;
        prefixes.push(config.tokenizer.encode(&text)?);
    }

    let block_size = config.engine.block_size;
    let chats = config.engine.blocks() / CHAT_BLOCKS + 2 * prefixes.len();
    for (number, prefix) in prefixes.iter().cycle().take(chats).enumerate() {
        let mut prompt = prefix.clone();
        prompt.resize(prefix.len() + CHAT_BLOCKS * block_size, number as u32);
        let events = run(engine, prompt)?;

        let Some(publisher) = &mut publisher else {
            continue;
        };
        if number < prefixes.len() {
            publisher.lose();
        } else {
            let time = unix_time().as_secs_f64();
            let payload = event_batch(config.engine.generation, time, rank, block_size, &events)?;
            publisher.publish(payload.into(), false).await?;
        }
    }
    Ok(())
}

fn run(engine: &mut Engine, prompt: Vec<u32>) -> Result<Vec<CacheEvent>> {
    let submission = Submission {
        id: 0,
        prompt,
        reply: vec![0],
        extras: Extras::default(),
        transferred_tokens: 0,
    };
    engine.submit(Duration::ZERO, submission)?;

    let arrival = engine.next_arrival().unwrap_or_default();
    let steps = std::iter::from_fn(|| engine.step(arrival));
    Ok(steps.flat_map(|step| step.events).collect())
}
