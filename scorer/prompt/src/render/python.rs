//! Python's behaviour: arguments, `str`, `repr`, floats, white space and line ends.

use std::fmt::Write as _;

use minijinja::value::{ArgType, Kwargs, ValueKind};
use minijinja::{Error, Value};

use super::bounds;
use super::error::invalid;

/// An optional argument, given by position or else by name.
pub(super) fn argument<'a, T: ArgType<'a, Output = T>>(
    positional: Option<T>,
    named: &'a Kwargs,
    name: &'a str,
) -> Result<Option<T>, Error> {
    match positional {
        Some(value) => Ok(Some(value)),
        None => named.get::<Option<T>>(name),
    }
}

/// As [`argument`], where `none` is a value like any other.
pub(super) fn value_argument(
    positional: Option<&Value>,
    named: &Kwargs,
    name: &str,
) -> Result<Option<Value>, Error> {
    match positional {
        Some(value) => Ok(Some(value.clone())),
        None => named.has(name).then(|| named.get(name)).transpose(),
    }
}

/// Python's shortest form of a float: exponents from 1e16 and below 1e-4.
pub(super) fn write_float(out: &mut String, value: f64, nan: &str, infinity: &str) {
    if value.is_nan() {
        return out.push_str(nan);
    }
    if value.is_infinite() {
        if value < 0.0 {
            out.push('-');
        }
        return out.push_str(infinity);
    }

    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);

    // Writing to a string cannot fail.
    let _ = if value == 0.0 || (-4..16).contains(&exponent) {
        write!(out, "{value:?}")
    } else {
        let sign = if exponent < 0 { '-' } else { '+' };
        write!(out, "{digits}e{sign}{:02}", exponent.unsigned_abs())
    };
}

/// `str(value)`: what `{{ value }}` prints.
pub(super) fn str_of(value: &Value) -> Result<String, Error> {
    let mut out = String::new();
    match value.kind() {
        ValueKind::String => out.push_str(value.as_str().unwrap_or_default()),
        ValueKind::Undefined => {}
        _ => write_repr(&mut out, value, 0)?,
    }
    Ok(out)
}

/// How deep a value may nest to be printed or written as JSON. This exceeds a body's limit (127)
/// plus what a template wraps around it, and needs little stack. Only values that a template
/// builds, or cyclic ones, are deeper.
const DEPTH: usize = 192;

/// Refuses values that nest too deep, and output that is longer than any prompt.
pub(super) fn check_growth(out: &str, depth: usize) -> Result<(), Error> {
    let reason = if depth > DEPTH {
        format!("a value nests more than {DEPTH} deep")
    } else if out.len() > bounds::TEXT {
        format!("a value's text exceeds {} bytes", bounds::TEXT)
    } else {
        return Ok(());
    };
    Err(invalid(reason))
}

fn write_repr(out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
    check_growth(out, depth)?;

    match value.kind() {
        ValueKind::String => write_quoted(out, value.as_str().unwrap_or_default()),
        ValueKind::Undefined => out.push_str("Undefined"),
        ValueKind::Number if !value.is_integer() => {
            write_float(out, f64::try_from(value.clone())?, "nan", "inf")
        }
        ValueKind::Seq if value.is_tuple() => {
            out.push('(');
            write_items(out, value, depth + 1)?;
            out.push_str(if value.len() == Some(1) { ",)" } else { ")" });
        }
        ValueKind::Seq | ValueKind::Iterable => {
            out.push('[');
            write_items(out, value, depth + 1)?;
            out.push(']');
        }
        ValueKind::Map => {
            out.push('{');
            for (index, key) in value.try_iter()?.enumerate() {
                if index > 0 {
                    out.push_str(", ");
                }
                write_repr(out, &key, depth + 1)?;
                out.push_str(": ");
                write_repr(out, &value.get_item(&key)?, depth + 1)?;
            }
            out.push('}');
        }
        _ => {
            // Writing to a string cannot fail.
            let _ = write!(out, "{value}");
        }
    }
    Ok(())
}

fn write_items(out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
    for (index, item) in value.try_iter()?.enumerate() {
        if index > 0 {
            out.push_str(", ");
        }
        write_repr(out, &item, depth)?;
    }
    Ok(())
}

/// `repr` of a text: single quotes unless the text has some and no double ones.
fn write_quoted(out: &mut String, text: &str) {
    let quote = if text.contains('\'') && !text.contains('"') {
        '"'
    } else {
        '\''
    };

    out.push(quote);
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c == quote => out.extend(['\\', c]),
            c => match u32::from(c) {
                // Non-printable characters. Only the common ones are covered.
                code @ (0..0x20 | 0x7f..0xa1 | 0xad) => {
                    let _ = write!(out, "\\x{code:02x}");
                }
                _ => out.push(c),
            },
        }
    }
    out.push(quote);
}

/// `str.isspace` of one character: Unicode's white space and the four
/// information separators.
fn is_space(c: char) -> bool {
    c.is_whitespace() || ('\u{1c}'..='\u{1f}').contains(&c)
}

pub(super) fn strip(text: &str) -> &str {
    text.trim_matches(is_space)
}

pub(super) fn lstrip(text: &str) -> &str {
    text.trim_start_matches(is_space)
}

pub(super) fn rstrip(text: &str) -> &str {
    text.trim_end_matches(is_space)
}

/// `str.split()` with white space and at most `limit` splits. The remainder keeps its trailing
/// white space.
pub(super) fn split_space(text: &str, limit: Option<usize>) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = lstrip(text);
    while !rest.is_empty() {
        if limit.is_some_and(|limit| words.len() >= limit) {
            words.push(rest);
            break;
        }
        let end = rest.find(is_space).unwrap_or(rest.len());
        words.push(&rest[..end]);
        rest = lstrip(&rest[end..]);
    }
    words
}

/// `str.rsplit()` with white space and at most `limit` splits. The remainder keeps its leading
/// white space.
pub(super) fn rsplit_space(text: &str, limit: Option<usize>) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = rstrip(text);
    while !rest.is_empty() {
        if limit.is_some_and(|limit| words.len() >= limit) {
            words.push(rest);
            break;
        }
        let start = rest
            .char_indices()
            .rev()
            .find(|(_, c)| is_space(*c))
            .map_or(0, |(offset, space)| offset + space.len_utf8());
        words.push(&rest[start..]);
        rest = rstrip(&rest[..start]);
    }

    words.reverse();
    words
}

/// `str.splitlines`.
pub(super) fn lines(text: &str, keep_ends: bool) -> Vec<&str> {
    let is_end = |c: char| {
        matches!(
            c,
            '\n' | '\r' | '\u{b}' | '\u{c}' | '\u{1c}'
                ..='\u{1e}' | '\u{85}' | '\u{2028}' | '\u{2029}'
        )
    };

    let mut lines = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let text_end = rest.find(is_end).unwrap_or(rest.len());
        let terminator_bytes = if rest[text_end..].starts_with("\r\n") {
            2
        } else {
            rest[text_end..].chars().next().map_or(0, char::len_utf8)
        };

        let (line, after) = rest.split_at(text_end + terminator_bytes);
        lines.push(if keep_ends { line } else { &line[..text_end] });
        rest = after;
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_print_as_python_prints_them() {
        for (value, text) in [
            (0.0, "0.0"),
            (-0.0, "-0.0"),
            (1.0, "1.0"),
            (0.1, "0.1"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (123456789.125, "123456789.125"),
            (1e15, "1000000000000000.0"),
            (1e16, "1e+16"),
            (1.5e300, "1.5e+300"),
            (f64::NEG_INFINITY, "-Infinity"),
        ] {
            let mut out = String::new();
            write_float(&mut out, value, "NaN", "Infinity");
            assert_eq!(out, text);
        }
    }

    #[test]
    fn string_splitting_matches_python() {
        assert_eq!(split_space("  a  b c ", Some(1)), ["a", "b c "]);
        assert_eq!(split_space(" a ", Some(1)), ["a"]);
        assert_eq!(split_space("\u{1c}a\u{a0}b", None), ["a", "b"]);
        assert_eq!(split_space(" ", None), [""; 0]);

        assert_eq!(rsplit_space("  a  b c ", Some(1)), ["  a  b", "c"]);
        assert_eq!(rsplit_space(" a ", Some(1)), ["a"]);

        assert_eq!(
            lines("a\r\nb\u{2028}c\n\nd", false),
            ["a", "b", "c", "", "d"]
        );
        assert_eq!(lines("a\r\nb\n", true), ["a\r\n", "b\n"]);
    }
}
