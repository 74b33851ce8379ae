//! The Jinja environment of `transformers`: its settings, filters and globals.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use minijinja::syntax::SyntaxConfig;
use minijinja::{AutoEscape, Environment, Error, UndefinedBehavior, Value};

use super::error::{TemplateException, invalid};
use super::{filters, methods, python};
use crate::limits::RenderLimits;
use crate::serving::Clock;

/// The syntax that both rendering and format detection parse with.
pub(super) fn syntax() -> SyntaxConfig {
    // Without custom delimiters the builder cannot fail.
    SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .build()
        .unwrap_or_default()
}

pub(super) fn new(limits: RenderLimits, clock: Clock) -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_syntax(syntax());
    environment.set_undefined_behavior(UndefinedBehavior::Lenient);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(limits.fuel));
    environment.set_debug(false);
    environment.set_unknown_method_callback(methods::call);
    environment.set_formatter(|out, _, value| match value.as_str() {
        Some(text) => out.write_str(text).map_err(Error::from),
        None => out.write_str(&python::str_of(value)?).map_err(Error::from),
    });

    filters::install(&mut environment);
    environment.add_function("raise_exception", raise_exception);
    environment.add_function("strftime_now", move |format: &str| {
        strftime(format, clock.now())
    });
    environment.add_function("joiner", minijinja_contrib::globals::joiner);
    environment.remove_global("debug");
    environment
}

/// Python's `strftime` of a local time, which has no zone: `%Z` and `%z` print nothing.
fn strftime(format: &str, seconds: i64) -> Result<String, Error> {
    let format = format.replace("%Z", "").replace("%z", "");
    let time = Timestamp::from_second(seconds).map(|now| TimeZone::UTC.to_datetime(now));
    time.and_then(|time| strtime::format(format, time))
        .map_err(|error| {
            let reason = format!("strftime_now: {error}");
            invalid(reason)
        })
}

fn raise_exception(message: &Value) -> Result<Value, Error> {
    let message = python::str_of(message)?.chars().take(512).collect();
    Err(invalid("raise_exception").with_source(TemplateException(message)))
}
