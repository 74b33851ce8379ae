//! The operators `~` and `+` as in Python's Jinja. minijinja cannot override an operator, so the
//! source is rewritten to call filters.

use minijinja::machinery::{Span, Token, parse, tokenize};
use minijinja::value::ValueKind;
use minijinja::{Environment, Error, Value};
use serde_json::Value as Json;

use super::content_format::tagged;
use crate::render::error::invalid;
use crate::render::{environment, filters, python};

pub(in crate::render) fn install(environment: &mut Environment<'static>) {
    environment.add_filter("joined_with", joined_with);
    environment.add_filter("added_to", added_to);
}

/// Rewrites `a ~ b`, and `a + b` if the template can mark texts as safe. A source that does not
/// parse is left to the compiler.
pub(in crate::render) fn rewrite(source: &str) -> String {
    rewritten(source).unwrap_or_else(|| source.to_owned())
}

/// A change to a template's source. Edits are applied in their derived order, so an insertion comes
/// before the replacement at the same offset.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourceEdit {
    offset: usize,
    replaced_bytes: usize,
    text: &'static str,
}

impl SourceEdit {
    fn insert(offset: usize, text: &'static str) -> Self {
        Self {
            offset,
            replaced_bytes: 0,
            text,
        }
    }

    fn replace_operator(offset: usize, text: &'static str) -> Self {
        Self {
            offset,
            replaced_bytes: 1,
            text,
        }
    }
}

fn rewritten(source: &str) -> Option<String> {
    let tokens: Vec<_> = tokenize(source, false, environment::syntax())
        .collect::<Result<_, _>>()
        .ok()?;
    let marks_safe = tokens.windows(2).any(|pair| {
        matches!(
            pair,
            [(Token::Pipe, _), (Token::Ident("safe" | "e" | "escape"), _)]
        )
    });
    let root = parse(source, "chat_template", environment::syntax()).ok()?;
    let root = serde_json::to_value(&root).ok()?;

    let mut edits = Vec::new();
    for operation in tagged(&root, "expr", "BinOp") {
        let node = &operation["inner"][0];
        let span = &operation["inner"][1];
        let (call, is_operator): (_, fn(&Token<'_>) -> bool) = match node["op"].as_str() {
            Some("Concat") => ("|joined_with(", |token| matches!(token, Token::Tilde)),
            Some("Add") if marks_safe => ("|added_to(", |token| matches!(token, Token::Plus)),
            _ => continue,
        };

        let start = offset(&span["start_offset"])?;
        let end = offset(&span["end_offset"])?;
        let operator = last_operator_before(&tokens, end, is_operator)?;

        // A chain becomes a chain of filters, which nests no brackets.
        if node["left"]["inner"][0]["op"] != node["op"] {
            edits.push(SourceEdit::insert(start, "("));
            edits.push(SourceEdit::insert(operator, ")"));
        }
        edits.push(SourceEdit::replace_operator(operator, call));
        edits.push(SourceEdit::insert(end, ")"));
    }

    apply(source, edits)
}

/// The offset of the last operator before `end` that is not within brackets.
fn last_operator_before(
    tokens: &[(Token<'_>, Span)],
    end: usize,
    is_operator: fn(&Token<'_>) -> bool,
) -> Option<usize> {
    let count = tokens.partition_point(|(_, span)| (span.start_offset as usize) < end);

    let mut depth = 0;
    for (token, span) in tokens[..count].iter().rev() {
        match token {
            Token::BracketClose | Token::ParenClose | Token::BraceClose => depth += 1,
            Token::BracketOpen | Token::ParenOpen | Token::BraceOpen => depth -= 1,
            _ => {}
        }
        if depth == 0 && is_operator(token) {
            return Some(span.start_offset as usize);
        }
    }
    None
}

fn apply(source: &str, mut edits: Vec<SourceEdit>) -> Option<String> {
    edits.sort_unstable();

    let mut result = String::with_capacity(source.len());
    let mut copied = 0;
    for edit in edits {
        result.push_str(source.get(copied..edit.offset)?);
        result.push_str(edit.text);
        copied = edit.offset + edit.replaced_bytes;
    }
    Some(result + source.get(copied..)?)
}

fn offset(json: &Json) -> Option<usize> {
    usize::try_from(json.as_u64()?).ok()
}

fn joined_with(left: &Value, right: &Value) -> Result<String, Error> {
    match (left.as_str(), right.as_str()) {
        (Some(left), Some(right)) => Ok([left, right].concat()),
        _ => Ok(python::str_of(left)? + &python::str_of(right)?),
    }
}

/// `+`. A text that is added to a safe one is escaped, and the sum is safe.
fn added_to(left: &Value, right: &Value) -> Result<Value, Error> {
    use ValueKind::{Bool, Iterable, Number, Seq, String};
    let is_float = |value: &Value| value.kind() == Number && !value.is_integer();
    match (left.kind(), right.kind()) {
        (String, String) if left.is_safe() || right.is_safe() => {
            let sum = joined_with(&filters::escape(left)?, &filters::escape(right)?)?;
            Ok(Value::from_safe_string(sum))
        }
        (String, String) => joined_with(left, right).map(Value::from),
        (Seq | Iterable, Seq | Iterable) => Ok(left.try_iter()?.chain(right.try_iter()?).collect()),
        (Number | Bool, Number | Bool) if is_float(left) || is_float(right) => Ok(Value::from(
            filters::float_of(left)? + filters::float_of(right)?,
        )),
        (Number | Bool, Number | Bool) => {
            let sum = i128::try_from(left.clone())?.checked_add(i128::try_from(right.clone())?);
            sum.map(Value::from)
                .ok_or_else(|| invalid("a sum exceeds 128 bits"))
        }
        (left, right) => Err(invalid(format!(
            "values of types {left} and {right} cannot be added"
        ))),
    }
}
