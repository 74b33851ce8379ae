//! A chat in the form that vLLM hands to the model's template. Messages and responses become chats too.

use std::hash::{DefaultHasher, Hash, Hasher};

use anyhow::{Result, ensure};
use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The fields of `/v1/chat/completions` that make the prompt.
#[derive(Deserialize)]
pub(super) struct Chat {
    pub(super) messages: Vec<Message>,
    pub(super) tools: Option<Vec<Value>>,
    pub(super) chat_template_kwargs: Option<Map<String, Value>>,
    pub(super) reasoning_effort: Option<String>,
    pub(super) add_generation_prompt: Option<bool>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Message {
    pub(super) role: String,
    #[serde(default, deserialize_with = "content")]
    pub(super) content: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reasoning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reasoning_content: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tool_calls: Option<Vec<Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tool_call_id: Option<String>,
}

impl Chat {
    /// The template's variables.
    pub(super) fn variables(mut self, has_developer_role: bool) -> Result<Map<String, Value>> {
        ensure!(
            !self.messages.is_empty(),
            "messages: is empty; give at least one message"
        );
        if !has_developer_role {
            merge_developer_messages(&mut self.messages);
        }
        self.messages.iter_mut().for_each(Message::normalise);

        let mut variables = self.chat_template_kwargs.unwrap_or_default();
        if let Some(effort) = self.reasoning_effort {
            let thinks = json!(effort != "none");
            variables.entry("enable_thinking").or_insert(thinks);
            variables.insert("reasoning_effort".to_owned(), json!(effort));
        }

        let tools = self
            .tools
            .map(|tools| tools.iter().map(tool).collect::<Vec<_>>());
        let generation_prompt = self.add_generation_prompt.unwrap_or(true);
        variables.insert("messages".to_owned(), json!(self.messages));
        variables.insert("tools".to_owned(), json!(tools));
        variables.insert("add_generation_prompt".to_owned(), json!(generation_prompt));
        Ok(variables)
    }
}

impl Message {
    pub(super) fn new(role: &str, content: Option<String>) -> Self {
        Self {
            role: role.to_owned(),
            content,
            ..Self::default()
        }
    }

    pub(super) fn tool_result(call_id: &Value, result: &Value) -> Self {
        Self {
            tool_call_id: call_id.as_str().map(str::to_owned),
            ..Self::new("tool", text(result).unwrap_or_default())
        }
    }

    pub(super) fn add_call(&mut self, id: &Value, name: &Value, arguments: &Value) {
        let function = json!({"name": name, "arguments": arguments});
        let call = json!({"id": id, "type": "function", "function": function});
        self.tool_calls.get_or_insert_default().push(call);
    }

    /// Templates get a text for every content, reasoning under both names, and parsed arguments.
    fn normalise(&mut self) {
        self.content.get_or_insert_default();

        if self.reasoning.is_none() {
            self.reasoning = self.reasoning_content.take();
        }
        self.reasoning_content.clone_from(&self.reasoning);

        self.tool_calls.take_if(|calls| calls.is_empty());
        for call in self.tool_calls.iter_mut().flatten() {
            if let Some(arguments) = call.pointer_mut("/function/arguments")
                && let Some(written) = arguments.as_str()
            {
                *arguments = serde_json::from_str(written).unwrap_or_else(|_| json!({}));
            }
        }
    }
}

/// If a developer message occurs, vLLM merges all developer and system messages into one system message.
fn merge_developer_messages(messages: &mut Vec<Message>) {
    if messages.iter().all(|message| message.role != "developer") {
        return;
    }

    let is_system = |message: &mut Message| ["developer", "system"].contains(&&*message.role);
    let merged = messages.extract_if(.., is_system);
    let texts: Vec<_> = merged.filter_map(|message| message.content).collect();
    messages.insert(0, Message::new("system", Some(texts.join("\n\n"))));
}

/// A definition with the fields that vLLM keeps, in vLLM's order.
fn tool(given: &Value) -> Value {
    let given = &given["function"];
    let mut function = json!({
        "name": given["name"], "description": given["description"], "parameters": given["parameters"],
    });
    if !given["strict"].is_null() {
        function["strict"] = given["strict"].clone();
    }
    json!({"type": "function", "function": function})
}

fn content<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let content = Value::deserialize(deserializer)?;
    text(&content).map_err(D::Error::custom)
}

/// The text of a message's content, with a line per part. An image becomes a line with its hash,
/// and images come first.
pub(super) fn text(content: &Value) -> Result<Option<String>, String> {
    let parts = match content {
        Value::Null => return Ok(None),
        Value::String(text) => return Ok(Some(text.clone())),
        Value::Array(parts) => parts,
        _ => return Err("expected a text or a list of parts".to_owned()),
    };
    let (mut lines, mut texts) = (Vec::new(), Vec::new());
    for part in parts {
        match part["type"].as_str() {
            Some("text" | "input_text" | "output_text") => {
                let text = part["text"].as_str().filter(|text| !text.is_empty());
                texts.extend(text.map(str::to_owned));
            }
            Some("image" | "image_url" | "input_image") => {
                let mut hasher = DefaultHasher::new();
                // Not the whole part: its `cache_control` varies between requests.
                for of in [&part["source"], &part["image_url"]] {
                    of.to_string().hash(&mut hasher);
                }
                lines.push(format!("picture {:016x}", hasher.finish()));
            }
            kind => return Err(format!("a part of type {kind:?} cannot be read")),
        }
    }
    lines.extend(texts);
    Ok(Some(lines.join("\n")))
}
