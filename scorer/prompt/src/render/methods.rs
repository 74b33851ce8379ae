//! Python's methods on strings, lists and dictionaries that `minijinja-contrib` lacks or implements
//! differently.

use minijinja::value::{Kwargs, ValueKind, from_args};
use minijinja::{Error, State, Value};

use super::error::invalid;
use super::{bounds, python};

pub(super) fn call(
    state: &mut State,
    value: &Value,
    method: &str,
    args: &[Value],
) -> Result<Value, Error> {
    if value.is_safe() && matches!(method, "format" | "join" | "replace") {
        return Err(invalid(format!(
            "{method} of a text marked safe is not supported"
        )));
    }

    let result = match value.kind() {
        ValueKind::String => string_method(value.as_str().unwrap_or_default(), method, args)?,
        ValueKind::Seq if method == "index" => Some(index_of(value, args)?),
        ValueKind::Map | ValueKind::Seq if method == "copy" => Some(value.clone()),
        _ => None,
    };
    let Some(result) = result else {
        return minijinja_contrib::pycompat::unknown_method_callback(state, value, method, args);
    };

    // A text that is made from a safe one is safe too.
    match result.as_str() {
        Some(text) if value.is_safe() => Ok(Value::from_safe_string(text.to_owned())),
        _ => Ok(result),
    }
}

/// The result of a string's method; `None` leaves the method to `minijinja-contrib`.
fn string_method(text: &str, method: &str, args: &[Value]) -> Result<Option<Value>, Error> {
    let result = match method {
        "center" | "ljust" | "rjust" | "zfill" => Value::from(pad(text, method, args)?),
        "title" => Value::from(title(text)),
        "strip" | "lstrip" | "rstrip" => Value::from(strip(text, method, args)?),
        "split" => split(text, args)?,
        "rsplit" => rsplit(text, args)?,
        "splitlines" => {
            let (keep_ends, named): (Option<bool>, Kwargs) = from_args(args)?;
            let keep_ends = keep_ends.or(named.get("keepends")?).unwrap_or(false);
            texts(python::lines(text, keep_ends))
        }
        "partition" | "rpartition" => partition(text, method, args)?,
        "removeprefix" => {
            let (prefix,): (&str,) = from_args(args)?;
            Value::from(text.strip_prefix(prefix).unwrap_or(text))
        }
        "removesuffix" => {
            let (suffix,): (&str,) = from_args(args)?;
            Value::from(text.strip_suffix(suffix).unwrap_or(text))
        }
        "index" | "rindex" => index(text, method, args)?,
        "join" => {
            let (values,): (&Value,) = from_args(args)?;
            Value::from(bounds::join(values, text, None)?)
        }
        "replace" => {
            let (old, new, _): (&str, &str, Option<i64>) = from_args(args)?;
            bounds::check_replaced(text, old, new)?;
            return Ok(None);
        }
        "format" => {
            bounds::check_format(text, '{', args)?;
            return Ok(None);
        }
        "casefold" => Value::from(text.to_lowercase()),
        _ => return Ok(None),
    };

    Ok(Some(result))
}

fn texts(texts: Vec<&str>) -> Value {
    texts.into_iter().map(Value::from).collect()
}

fn strip<'a>(text: &'a str, method: &str, args: &[Value]) -> Result<&'a str, Error> {
    let (chars,): (Option<&str>,) = from_args(args)?;
    let Some(chars) = chars else {
        return Ok(match method {
            "lstrip" => python::lstrip(text),
            "rstrip" => python::rstrip(text),
            _ => python::strip(text),
        });
    };

    let is_listed = |c: char| chars.contains(c);
    Ok(match method {
        "lstrip" => text.trim_start_matches(is_listed),
        "rstrip" => text.trim_end_matches(is_listed),
        _ => text.trim_matches(is_listed),
    })
}

/// `sep` and `maxsplit` of `split` and `rsplit`; a negative limit is none.
fn split_args(args: &[Value]) -> Result<(Option<String>, Option<usize>), Error> {
    let (separator, limit, named): (Option<Value>, Option<i64>, Kwargs) = from_args(args)?;
    let separator = separator
        .or(named.get("sep")?)
        .filter(|value| !value.is_none());
    let limit = limit
        .or(named.get("maxsplit")?)
        .and_then(|limit| usize::try_from(limit).ok());
    named.assert_all_used()?;

    let Some(separator) = separator else {
        return Ok((None, limit));
    };
    match separator.as_str() {
        Some("") => Err(invalid("empty separator")),
        Some(text) => Ok((Some(text.to_owned()), limit)),
        None => Err(invalid("separator must be a string")),
    }
}

fn split(text: &str, args: &[Value]) -> Result<Value, Error> {
    Ok(match split_args(args)? {
        (None, limit) => texts(python::split_space(text, limit)),
        (Some(separator), None) => texts(text.split(&separator).collect()),
        (Some(separator), Some(limit)) => {
            texts(text.splitn(limit.saturating_add(1), &separator).collect())
        }
    })
}

fn rsplit(text: &str, args: &[Value]) -> Result<Value, Error> {
    let (separator, limit) = split_args(args)?;
    let Some(separator) = separator else {
        return Ok(texts(python::rsplit_space(text, limit)));
    };

    let mut parts: Vec<&str> = match limit {
        None => text.rsplit(&separator).collect(),
        Some(limit) => text.rsplitn(limit.saturating_add(1), &separator).collect(),
    };
    parts.reverse();
    Ok(texts(parts))
}

fn partition(text: &str, method: &str, args: &[Value]) -> Result<Value, Error> {
    let (separator,): (&str,) = from_args(args)?;
    let from_left = method == "partition";
    let found = if from_left {
        text.split_once(separator)
    } else {
        text.rsplit_once(separator)
    };

    Ok(Value::from(match found {
        Some((before, after)) => (before, separator, after),
        None if from_left => (text, "", ""),
        None => ("", "", text),
    }))
}

fn index(text: &str, method: &str, args: &[Value]) -> Result<Value, Error> {
    let (part,): (&str,) = from_args(args)?;
    let found = if method == "index" {
        text.find(part)
    } else {
        text.rfind(part)
    };
    match found {
        Some(offset) => Ok(Value::from(text[..offset].chars().count())),
        None => Err(invalid("substring not found")),
    }
}

/// Padding to a width in characters.
fn pad(text: &str, method: &str, args: &[Value]) -> Result<String, Error> {
    let (width, fill): (usize, Option<&str>) = from_args(args)?;
    let missing = width.saturating_sub(text.chars().count());
    if missing > MAX_PADDING {
        return Err(invalid("padding is too wide"));
    }

    let fill = |count: usize| fill.unwrap_or(" ").repeat(count);
    Ok(match method {
        "ljust" => format!("{text}{}", fill(missing)),
        "rjust" => format!("{}{text}", fill(missing)),
        "zfill" => {
            let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
            let sign = &text[..text.len() - digits.len()];
            format!("{sign}{}{digits}", "0".repeat(missing))
        }
        // Python puts an odd fill character on the left only if the width is odd.
        _ => {
            let left = missing / 2 + (missing & width & 1);
            format!("{}{text}{}", fill(left), fill(missing - left))
        }
    })
}

const MAX_PADDING: usize = 4_096;

/// Upper case after every character that is not a letter.
fn title(text: &str) -> String {
    let mut titled = String::with_capacity(text.len());
    let mut in_word = false;
    for c in text.chars() {
        if in_word {
            titled.extend(c.to_lowercase());
        } else {
            titled.extend(c.to_uppercase());
        }
        in_word = c.is_alphabetic();
    }
    titled
}

fn index_of(list: &Value, args: &[Value]) -> Result<Value, Error> {
    let (item,): (&Value,) = from_args(args)?;
    match list.try_iter()?.position(|candidate| candidate == *item) {
        Some(index) => Ok(Value::from(index)),
        None => Err(invalid("value is not in list")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_and_rpartition_return_python_tuples() {
        for (text, method, printed) in [
            ("a-b-c", "partition", "('a', '-', 'b-c')"),
            ("a-b-c", "rpartition", "('a-b', '-', 'c')"),
            ("a", "partition", "('a', '', '')"),
            ("a", "rpartition", "('', '', 'a')"),
        ] {
            let parts = partition(text, method, &[Value::from("-")]).unwrap();
            assert_eq!(python::str_of(&parts).unwrap(), printed);
        }
    }
}
