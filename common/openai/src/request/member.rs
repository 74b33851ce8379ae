//! Changes one top-level member of a JSON body, so that no engine can read another value for it.

use std::fmt;

use memchr::memmem;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::Refused;

/// The body with another value for the member `name`, and every other byte as it was.
///
/// `edit` gets the old value's JSON, or `None` if it is missing or null. It returns the new JSON. If it
/// returns `None`, the body stays as it is, and the result is `None`.
///
/// Refuses a body that has the member twice, because parsers differ in which value counts.
pub fn with_member(
    json: &[u8],
    name: &str,
    edit: impl FnOnce(Option<&str>) -> Result<Option<String>, Refused>,
) -> Result<Option<Vec<u8>>, Refused> {
    let old = value_of(json, name)?;
    let Some(new) = edit(old.filter(|old| *old != "null"))? else {
        return Ok(None);
    };

    if let Some(old) = old {
        let start = old.as_ptr().addr() - json.as_ptr().addr();
        let parts = [&json[..start], new.as_bytes(), &json[start + old.len()..]];
        return Ok(Some(parts.concat()));
    }

    let Some(members) = json.trim_ascii_start().strip_prefix(b"{") else {
        return Err(Refused::unchecked("it is not a JSON object"));
    };
    let is_empty = members.trim_ascii_start().starts_with(b"}");
    let comma = if is_empty { "" } else { "," };
    let opening = format!("{{\"{name}\":{new}{comma}");
    Ok(Some([opening.as_bytes(), members].concat()))
}

/// The value is a slice of `json`.
fn value_of<'a>(json: &'a [u8], name: &str) -> Result<Option<&'a str>, Refused> {
    if !may_have(json, name) {
        return Ok(None);
    }

    let text = str::from_utf8(json).map_err(|_| Refused::unchecked("it is not UTF-8"))?;
    let mut parser = serde_json::Deserializer::from_str(text);
    let found = parser
        .deserialize_map(Search { name })
        .and_then(|found| parser.end().map(|()| found));

    // The parser's message may quote the body.
    match found {
        Ok(Found { value, count: ..=1 }) => Ok(value),
        Ok(_) => Err(Refused::unchecked(&format!("it has `{name}` twice"))),
        Err(error) => {
            let (line, column) = (error.line(), error.column());
            let why = format!("it is not a JSON object: see line {line}, column {column}");
            Err(Refused::unchecked(&why))
        }
    }
}

/// Spares most bodies the parser. A name of letters and `_` is written as it is, or with an escape from
/// `\u0040` to `\u007f`.
fn may_have(json: &[u8], name: &str) -> bool {
    let escapes_letter = |start: usize| matches!(json.get(start + 4), Some(b'4'..=b'7'));
    memmem::find(json, name.as_bytes()).is_some()
        || memmem::find_iter(json, br"\u00").any(escapes_letter)
}

struct Search<'a> {
    name: &'a str,
}

#[derive(Default)]
struct Found<'a> {
    value: Option<&'a str>,
    count: usize,
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = Found<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Found<'de>, A::Error> {
        let mut found = Found::default();
        while let Some(key) = members.next_key::<String>()? {
            if key == self.name {
                found.value = Some(members.next_value::<&RawValue>()?.get());
                found.count += 1;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets `a_b` to a list of its old value.
    fn edited(body: &str) -> Result<String, Refused> {
        let wrap = |old: Option<&str>| Ok(Some(format!("[{}]", old.unwrap_or_default())));
        let body = with_member(body.as_bytes(), "a_b", wrap)?;
        Ok(String::from_utf8(body.unwrap()).unwrap())
    }

    #[test]
    fn member_is_replaced_in_every_spelling_and_only_at_the_top_level() {
        for (body, expected) in [
            (" { }", r#"{"a_b":[] }"#),
            (r#"{"x":NaN}"#, r#"{"a_b":[],"x":NaN}"#),
            (r#"{"x":1.50, "a_b" : 1 }"#, r#"{"x":1.50, "a_b" : [1] }"#),
            (r#"{"a_b":null}"#, r#"{"a_b":[]}"#),
            (r#"{"a\u005Fb":1}"#, r#"{"a\u005Fb":[1]}"#),
            (r#"{"\u0061_b":1}"#, r#"{"\u0061_b":[1]}"#),
            (r#"{"x":{"a_b":1}}"#, r#"{"a_b":[],"x":{"a_b":1}}"#),
            (r#"{"x":"\ud800 a_b"}"#, r#"{"a_b":[],"x":"\ud800 a_b"}"#),
        ] {
            assert_eq!(edited(body).unwrap(), expected);
        }
    }

    #[test]
    fn member_that_cannot_be_checked_is_refused_without_quoting_the_body() {
        for body in [
            r#"{"a_b":"secret","a\u005fb":2}"#,
            r#"{"x":NaN,"a_b":"secret"}"#,
            r#"{} {"a_b":"secret"}"#,
            r#""secret a_b""#,
            "secret",
        ] {
            let refused = edited(body).unwrap_err();
            assert!(!refused.message.contains("secret"), "{refused}");
        }
    }
}
