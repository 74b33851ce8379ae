//! Rewrites the two kinds of `{% set %}` that can make a long chat slow.

use minijinja::machinery::{Token, tokenize};
use minijinja::value::ValueKind;
use minijinja::{Environment, Error, Value};

use crate::render::{allowance, environment};

pub(in crate::render) fn install(environment: &mut Environment<'static>) {
    environment.add_filter("as_indexable", as_indexable);
    environment.add_function("kvatlas_check_caller", allowance::check_caller);
}

/// Changes no white space and no line number.
pub(in crate::render) fn rewrite(source: &str) -> String {
    use Token::{Assign, BlockEnd, BlockStart, BracketClose, Dot, Ident};

    let tokens = tokenize(source, false, environment::syntax()).map_while(Result::ok);
    let (tokens, spans): (Vec<_>, Vec<_>) = tokens.unzip();

    let mut rewritten = source.to_owned();
    for start in (0..tokens.len()).rev() {
        let [BlockStart, Ident("set"), rest @ ..] = &tokens[start..] else {
            continue;
        };
        let length = rest.iter().take_while(|token| !matches!(token, BlockEnd));
        let statement = &rest[..length.count()];

        // `set rest = messages[1:]`: finding an item of minijinja's slice takes all items before it.
        if let [Ident(_), Assign, .., BracketClose] = statement {
            let bracket = spans[start + 1 + statement.len()];
            rewritten.insert_str(bracket.end_offset as usize, "|as_indexable");
        }

        // `set ns.text = ns.text + …` copies the text, and a loop of these writes no output.
        if let [_, Dot, Ident(target), Assign, _, Dot, Ident(operand), ..] = statement
            && target == operand
        {
            let keyword = spans[start + 1].start_offset as usize;
            rewritten.insert_str(keyword, "if kvatlas_check_caller() %}{% endif %}{% ");
        }
    }
    rewritten
}

/// A slice as a list, which it is in Python. Other values stay as they are.
fn as_indexable(value: Value) -> Result<Value, Error> {
    match value.kind() {
        ValueKind::Iterable => Ok(value.try_iter()?.collect()),
        _ => Ok(value),
    }
}
