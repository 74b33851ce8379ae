//! Ends a loop whose remaining iterations can do nothing.
//!
//! Some templates avoid `break`, and guard a loop's whole body with a flag instead:
//!
//! ```text
//! {% for earlier in range(loop.index0 - 1, -1, -1) %}{% if not search.found %}…{% endif %}{% endfor %}
//! ```
//!
//! Only the guarded body could clear the flag, so the loop is finished once the flag is set. Gemma 4's
//! template runs two such loops for each message, which would cost time by the square of the messages.

use minijinja::machinery::parse;
use serde_json::Value as Json;

use super::content_format::{inner, tagged, variable};
use crate::render::environment;

const KEYWORD: &str = "if";

/// Turns the `if` of each such loop into `if FLAG %}{% break %}{% elif`, which changes no white space
/// and no line number. A source that does not parse is left to the compiler.
pub(in crate::render) fn add_breaks(mut source: String) -> String {
    let root = parse(&source, "chat_template", environment::syntax()).ok();
    let root = root.and_then(|root| serde_json::to_value(&root).ok());

    let loops = tagged(root.as_ref().unwrap_or_default(), "stmt", "ForLoop");
    let mut guards: Vec<_> = loops.into_iter().filter_map(guard_of).collect();
    guards.sort_unstable();

    for (offset, flag) in guards.into_iter().rev() {
        if source[offset..].starts_with(KEYWORD) {
            let branch = format!(" {flag} %}}{{% break %}}{{% elif");
            source.insert_str(offset + KEYWORD.len(), &branch);
        }
    }
    source
}

/// The offset of the `if` that is the loop's whole body, and the flag that disables that body.
fn guard_of(statement: &Json) -> Option<(usize, String)> {
    let for_loop = &statement["inner"][0];
    let [guard] = for_loop["body"].as_array()?.as_slice() else {
        return None;
    };
    let is_plain = for_loop["filter_expr"].is_null() && is_empty(&for_loop["else_body"]);
    if !is_plain || guard["stmt"] != "IfCond" {
        return None;
    }

    let branches = &guard["inner"][0];
    let flag = match inner(&branches["expr"], "UnaryOp") {
        Some(negation) if negation["op"] == "Not" && is_empty(&branches["false_body"]) => {
            &negation["expr"]
        }
        None if is_empty(&branches["true_body"]) => &branches["expr"],
        _ => return None,
    };

    // The flag must not change with the iteration.
    let attribute = inner(flag, "GetAttr")?;
    let owner = variable(&attribute["expr"])?;
    if owner == "loop" || owner == variable(&for_loop["target"])? {
        return None;
    }

    let offset = guard["inner"][1]["start_offset"].as_u64()? as usize;
    Some((offset, format!("{owner}.{}", attribute["name"].as_str()?)))
}

fn is_empty(statements: &Json) -> bool {
    statements.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_loop(body: &str) -> String {
        format!("é{{% for item in items %}}\n  {body}\n{{% endfor %}}")
    }

    #[test]
    fn loop_that_a_flag_disables_gets_a_break() {
        for (body, expected) in [
            (
                "{%- if not ns.found -%} a {%- endif -%}",
                "{%- if ns.found %}{% break %}{% elif not ns.found -%} a {%- endif -%}",
            ),
            (
                "{% if ns.done %}\n{% else %}a{% endif %}",
                "{% if ns.done %}{% break %}{% elif ns.done %}\n{% else %}a{% endif %}",
            ),
        ] {
            assert_eq!(add_breaks(in_loop(body)), in_loop(expected));
        }
    }

    #[test]
    fn loop_with_further_effects_gets_no_break() {
        for body in [
            "{% if not ns.found %}a{% endif %}b",
            "{% if not ns.found %}a{% else %}b{% endif %}",
            "{% if ns.found %}a{% endif %}",
            "{% if not item.found %}a{% endif %}",
            "{% if not loop.first %}a{% endif %}",
            "{% if not ns.found or item %}a{% endif %}",
            "{% if not ns.found %}a{% endif %}{% else %}b",
        ] {
            assert_eq!(add_breaks(in_loop(body)), in_loop(body));
        }
    }
}
