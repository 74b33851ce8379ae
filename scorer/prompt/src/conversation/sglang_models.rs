//! What SGLang 1.0 changes in the chats of certain models.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value as Json};

use super::ChatConversionRules;
use crate::read::{Message, ToolCall};
use crate::reasoning::ReasoningEffortDialect;
use crate::serving::ModelFamily;

const EFFORT: &str = "reasoning_effort";

/// Adapts the finished variables. `asked` is the effort in the request's own fields, and `thinking`
/// is its object of that name.
pub(super) fn adapt_effort(
    variables: &mut Map<String, Json>,
    asked: Option<&Json>,
    thinking: &Json,
    rules: ChatConversionRules<'_>,
) {
    if rules.family == ModelFamily::MinimaxM3 {
        adapt_to_minimax(variables, thinking);
    }

    let defaults = &rules.options.template_variables;
    let variable = |name: &str| variables.get(name).or_else(|| defaults.get(name));
    match rules.efforts {
        ReasoningEffortDialect::Usual | ReasoningEffortDialect::Mistral => {}
        ReasoningEffortDialect::Nemotron => {
            let effort = variables
                .get(EFFORT)
                .or(asked)
                .or_else(|| defaults.get(EFFORT));
            if effort.is_some_and(|effort| effort == "low") && variable("low_effort").is_none() {
                variables.insert("low_effort".to_owned(), true.into());
            }
        }
        ReasoningEffortDialect::Hunyuan => {
            let is_off = variable("enable_thinking") == Some(&Json::Bool(false));
            let effort = match asked.or_else(|| variable(EFFORT)).and_then(Json::as_str) {
                None if is_off => "no_think",
                Some("none" | "no_think") => "no_think",
                Some("minimal" | "low") => "low",
                _ => "high",
            };
            variables.insert(EFFORT.to_owned(), effort.into());
        }
    }
}

fn adapt_to_minimax(variables: &mut Map<String, Json>, thinking: &Json) {
    if let Some(mode) = thinking.get("type") {
        variables
            .entry("thinking_mode")
            .or_insert_with(|| mode.clone());
    }

    let text = |name: &str| variables.get(name).and_then(Json::as_str);
    let is_known = matches!(
        text(EFFORT),
        Some("low" | "medium" | "high" | "xhigh" | "max")
    );
    if !is_known || text("thinking_mode") == Some("disabled") {
        variables.shift_remove(EFFORT);
    }
}

/// Puts tool results into the order of their calls, for templates that pair them by position.
pub(super) fn sort_tool_results(messages: &mut [Message], family: ModelFamily) {
    if !matches!(family, ModelFamily::MinimaxM3 | ModelFamily::Gigachat4) {
        return;
    }

    for run in messages.chunk_by_mut(|_, next| next.role == "tool") {
        if let [caller, results @ ..] = run
            && let Some(calls) = &caller.tool_calls
        {
            sort_by_calls(results, calls);
        }
    }
}

/// The order stays if an id is missing, repeated or unknown.
fn sort_by_calls(results: &mut [Message], calls: &[ToolCall]) {
    let positions: HashMap<&Json, usize> = calls
        .iter()
        .enumerate()
        .filter_map(|(position, call)| Some((call.id.as_ref()?, position)))
        .collect();
    let position = |result: &Message| positions.get(result.tool_call_id.as_ref()?).copied();

    let answered: HashSet<usize> = results.iter().filter_map(position).collect();
    if positions.len() == calls.len() && answered.len() == results.len() {
        results.sort_by_cached_key(position);
    }
}
