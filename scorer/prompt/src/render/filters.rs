//! Jinja's filters and tests where minijinja's differ from Python's.

use minijinja::value::{Kwargs, Rest, ValueKind};
use minijinja::{Environment, Error, ErrorKind, Value, filters};

use super::error::invalid;
use super::python::{self, argument, value_argument};
use super::syntax::{assignments, operators};
use super::{bounds, tojson};

pub(super) fn install(environment: &mut Environment<'static>) {
    environment.add_filter("tojson", tojson::tojson);
    environment.add_filter("string", |value: &Value| map_text(value, |text| text));
    environment.add_filter("upper", |value: &Value| {
        map_text(value, |text| text.to_uppercase())
    });
    environment.add_filter("lower", |value: &Value| {
        map_text(value, |text| text.to_lowercase())
    });
    environment.add_filter("safe", |value: &Value| {
        python::str_of(value).map(Value::from_safe_string)
    });
    environment.add_filter("trim", trim);
    environment.add_filter("default", default);
    environment.add_filter("d", default);
    environment.add_filter("replace", replace);
    environment.add_filter("int", int);
    environment.add_filter("float", float);
    environment.add_filter("length", length);
    environment.add_filter("count", length);
    environment.add_filter("escape", escape);
    environment.add_filter("e", escape);
    environment.add_filter("only_text", only_text);

    // An undefined value counts as an empty collection.
    environment.add_filter("items", |value: &Value| {
        if value.is_undefined() {
            Ok(empty_list())
        } else {
            filters::items(value)
        }
    });
    environment.add_filter("first", |value: Value| filters::first(&or_empty(value)));
    environment.add_filter("last", |value: Value| filters::last(or_empty(value)));

    environment.add_test("sequence", |value: &Value| {
        matches!(
            value.kind(),
            ValueKind::Seq | ValueKind::Map | ValueKind::String | ValueKind::Undefined
        )
    });
    environment.add_test("iterable", |value: &Value| {
        // An undefined value loops as an empty list does; none does not loop.
        value.is_undefined() || (!value.is_none() && value.try_iter().is_ok())
    });

    bounds::install(environment);
    operators::install(environment);
    assignments::install(environment);

    // Python's line breaking is not reproduced, and an error is better than a wrong prompt.
    environment.remove_filter("pprint");
}

/// Checks an operand that `source::split_sums` has split off: only a text can be added to a text.
fn only_text(value: Value) -> Result<Value, Error> {
    if value.kind() == ValueKind::String {
        return Ok(value);
    }
    let reason = format!(
        "a text and a value of type {} cannot be added",
        value.kind()
    );
    Err(invalid(reason))
}

/// Changes a value's text. A safe text stays safe.
fn map_text(value: &Value, change: impl FnOnce(String) -> String) -> Result<Value, Error> {
    let text = change(python::str_of(value)?);
    Ok(if value.is_safe() {
        Value::from_safe_string(text)
    } else {
        Value::from(text)
    })
}

fn trim(value: &Value, chars: Option<&str>, named: Kwargs) -> Result<Value, Error> {
    let given = argument(chars.map(str::to_owned), &named, "chars")?;
    named.assert_all_used()?;
    map_text(value, |text| match given {
        Some(chars) => text.trim_matches(|c| chars.contains(c)).to_owned(),
        None => python::strip(&text).to_owned(),
    })
}

/// `default(default_value='', boolean=False)`.
fn default(value: &Value, args: Rest<Value>, named: Kwargs) -> Result<Value, Error> {
    let other = value_argument(args.first(), &named, "default_value")?.unwrap_or_else(|| "".into());
    let falsy = value_argument(args.get(1), &named, "boolean")?.is_some_and(|flag| flag.is_true());
    named.assert_all_used()?;

    Ok(if value.is_undefined() || (falsy && !value.is_true()) {
        other
    } else {
        value.clone()
    })
}

fn replace(value: &Value, old: &str, new: &str, count: Option<i64>) -> Result<String, Error> {
    let text = python::str_of(value)?;
    bounds::check_replaced(&text, old, new)?;
    Ok(match count.and_then(|count| usize::try_from(count).ok()) {
        Some(count) => text.replacen(old, new, count),
        None => text.replace(old, new),
    })
}

/// The integer in a text or number; `default` for anything else.
fn int(value: &Value, args: Rest<Value>, named: Kwargs) -> Result<Value, Error> {
    // A base is not reproduced.
    if args.len() > 1 {
        return Err(ErrorKind::TooManyArguments.into());
    }
    let default = value_argument(args.first(), &named, "default")?.unwrap_or_else(|| 0.into());
    named.assert_all_used()?;

    Ok(match value.kind() {
        ValueKind::Bool => Value::from(i64::from(value.is_true())),
        ValueKind::Number if value.is_integer() => value.clone(),
        ValueKind::Number => truncated(f64::try_from(value.clone())?).unwrap_or(default),
        ValueKind::String => {
            let digits = python::strip(value.as_str().unwrap_or_default()).replace('_', "");
            match digits.parse::<i128>() {
                Ok(number) => Value::from(number),
                Err(_) => digits.parse().ok().and_then(truncated).unwrap_or(default),
            }
        }
        _ => default,
    })
}

/// A float without its fraction, where 64 bits hold it.
fn truncated(value: f64) -> Option<Value> {
    let limit = 9.0e18;
    (value.abs() < limit).then(|| Value::from(value as i64))
}

fn float(value: &Value, args: Rest<Value>, named: Kwargs) -> Result<Value, Error> {
    let default = value_argument(args.first(), &named, "default")?.unwrap_or_else(|| 0.0.into());
    named.assert_all_used()?;

    Ok(match value.kind() {
        ValueKind::Bool | ValueKind::Number => Value::from(float_of(value)?),
        ValueKind::String => {
            let parsed = python::strip(value.as_str().unwrap_or_default()).parse::<f64>();
            parsed.map_or(default, Value::from)
        }
        _ => default,
    })
}

/// A number or a boolean as a float.
pub(super) fn float_of(value: &Value) -> Result<f64, Error> {
    match value.kind() {
        ValueKind::Bool => Ok(f64::from(u8::from(value.is_true()))),
        _ => f64::try_from(value.clone()),
    }
}

fn or_empty(value: Value) -> Value {
    if value.is_undefined() {
        empty_list()
    } else {
        value
    }
}

fn empty_list() -> Value {
    Value::from(Vec::<Value>::new())
}

fn length(value: &Value) -> Result<usize, Error> {
    if value.is_undefined() {
        return Ok(0);
    }
    value
        .len()
        .ok_or_else(|| invalid(format!("a value of kind {} has no length", value.kind())))
}

pub(super) fn escape(value: &Value) -> Result<Value, Error> {
    if value.is_safe() {
        return Ok(value.clone());
    }

    let text = python::str_of(value)?;
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&#34;"),
            '\'' => escaped.push_str("&#39;"),
            c => escaped.push(c),
        }
    }
    Ok(Value::from_safe_string(escaped))
}
