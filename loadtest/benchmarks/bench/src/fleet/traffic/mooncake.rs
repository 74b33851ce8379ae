//! Mooncake's format, which is also that of a user's own trace: one JSON object for each request.
//!
//! People export such files from logs and data frames. So numbers may be texts or have a fraction, times may
//! be dates, and the size of a block is taken from the ids. What remains a guess gets a note.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde_json::{Map, Value};

use super::formats::{BLOCK_TOKENS, json_lines};
use super::trace::{ArrivalTiming, Request, Trace, TraceBuilder, hash_of};

/// A longer prompt is a mistake in the file.
const TOKENS_MAX: f64 = (1 << 24) as f64;

/// A clock with longer ticks is not told from traffic that comes in bursts.
const TICK_SECONDS_MAX: f64 = 5.0;

/// The share of the requests that must fit a guess.
const MOST: f64 = 0.9;

/// Each field with its usual names. The first is Mooncake's.
const PROMPT: &[&str] = &["input_length", "input_tokens", "prompt_tokens"];
const REPLY: &[&str] = &["output_length", "output_tokens", "completion_tokens"];
const TIMESTAMP: &[&str] = &["timestamp"];
const DELAY: &[&str] = &["delay"];
const SESSION: &[&str] = &["session_id"];
const IDS: &[&str] = &["hash_ids"];

/// One request. Times are in seconds.
struct Line {
    timestamp: Option<f64>,
    delay: Option<f64>,
    session: Option<u64>,
    prompt_tokens: u32,
    reply_tokens: u32,
    ids: Vec<u64>,
}

/// `block_tokens` is the number of tokens for which an id stands, if the user has given it.
pub(crate) fn read(path: &Path, block_tokens: Option<u32>) -> Result<Trace> {
    let objects: Vec<Map<String, Value>> = json_lines(path)?;
    let read_line = |(at, object)| {
        Line::of(object).with_context(|| format!("request {} of {}", at + 1, path.display()))
    };
    let mut lines: Vec<_> = objects
        .iter()
        .enumerate()
        .map(read_line)
        .collect::<Result<_>>()?;

    let mut notes = Vec::new();
    if lines.iter().all(|line| line.ids.is_empty()) {
        notes.push(without_ids(&objects).with_context(|| path.display().to_string())?);
    }
    let block_tokens = fit_block_tokens(&lines, block_tokens, &mut notes)
        .with_context(|| path.display().to_string())?;
    let timing = sort_by_time(&mut lines, path, &mut notes)?;

    let opening = opening_ids(&lines);
    let mut builder = TraceBuilder::new(block_tokens);
    for (number, line) in lines.iter().enumerate() {
        let seconds = match timing {
            ArrivalTiming::Sessions => line.delay,
            _ => line.timestamp,
        };
        let by_opening = || {
            line.ids
                .get(..opening)
                .map_or_else(|| hash_of(number), hash_of)
        };

        let request = Request {
            seconds: seconds.unwrap_or(0.0).max(0.0),
            prompt_tokens: line.prompt_tokens,
            reply_tokens: line.reply_tokens,
            conversation: line.session.unwrap_or_else(by_opening),
            ..Request::default()
        };
        builder.add(request, line.ids.iter().copied());
    }

    Ok(Trace {
        notes,
        ..builder.finish(timing)
    })
}

impl Line {
    fn of(object: &Map<String, Value>) -> Result<Self> {
        let field = |names: &[&str]| {
            let is_named = |key: &str| {
                names
                    .iter()
                    .any(|name| key.trim().eq_ignore_ascii_case(name))
            };
            let mut fields = object.iter().filter(|(key, _)| is_named(key));
            fields.find_map(|(_, value)| is_given(value).then_some(value))
        };
        let tokens = |names: &[&str]| {
            let name = names[0];
            let value = field(names).with_context(|| {
                let seen = Vec::from_iter(object.keys().map(String::as_str)).join(", ");
                format!("missing field `{name}`; it has {seen}")
            })?;
            let tokens = number(value).filter(|tokens| (0.0..=TOKENS_MAX).contains(tokens));
            let tokens = tokens.with_context(|| {
                format!("`{name}` is {value}; expected is a number from 0 to {TOKENS_MAX}")
            })?;
            anyhow::Ok(tokens as u32)
        };

        let ids = match field(IDS) {
            None => Vec::new(),
            Some(Value::Array(ids)) if ids.iter().all(|id| id.is_number() || id.is_string()) => {
                ids.iter().map(id).collect()
            }
            Some(_) => bail!(
                "`hash_ids` is no list of numbers or texts; expected is one id for each block"
            ),
        };
        Ok(Self {
            timestamp: field(TIMESTAMP).map(timestamp).transpose()?,
            delay: field(DELAY).map(delay).transpose()?,
            session: field(SESSION).map(id),
            prompt_tokens: tokens(PROMPT)?,
            reply_tokens: tokens(REPLY)?,
            ids,
        })
    }

    /// Whether the prompt has one id for each block. Its last, incomplete block may have one or none.
    fn fits(&self, block_tokens: u32) -> bool {
        let blocks = self.prompt_tokens / block_tokens..=self.prompt_tokens.div_ceil(block_tokens);
        blocks.contains(&(self.ids.len() as u32))
    }
}

/// Tables that are exported have empty texts where a value is missing.
fn is_given(value: &Value) -> bool {
    !value.is_null() && value != ""
}

fn number(value: &Value) -> Option<f64> {
    let number = value
        .as_f64()
        .or_else(|| value.as_str()?.trim().parse().ok());
    number.filter(|number: &f64| number.is_finite())
}

/// `7`, `7.0` and `"7"` are one id.
fn id(value: &Value) -> u64 {
    match value {
        Value::String(text) => hash_of(text.as_str()),
        other => hash_of(other.to_string().trim_end_matches(".0")),
    }
}

fn timestamp(value: &Value) -> Result<f64> {
    let date = || {
        let text = value.as_str()?.trim();
        let in_utc = || {
            TimeZone::UTC
                .to_timestamp(text.parse::<DateTime>().ok()?)
                .ok()
        };
        let time: jiff::Timestamp = text.parse().ok().or_else(in_utc)?;
        Some(time.as_duration().as_secs_f64())
    };

    let milliseconds = number(value).map(|milliseconds| milliseconds / 1e3);
    milliseconds.or_else(date).with_context(|| {
        format!(
            "`timestamp` is {value}; expected are milliseconds, or a time like 2026-01-31T12:00:00Z"
        )
    })
}

fn delay(value: &Value) -> Result<f64> {
    let milliseconds = number(value);
    Ok(
        milliseconds.with_context(|| format!("`delay` is {value}; expected are milliseconds"))?
            / 1e3,
    )
}

/// The note for a trace without ids. Fails if they seem to be there under another name.
fn without_ids(objects: &[Map<String, Value>]) -> Result<String> {
    let is_list = |value: &Value| value.as_array().is_some_and(|list| !list.is_empty());
    if let Some((name, _)) = objects.iter().flatten().find(|(_, value)| is_list(value)) {
        bail!(
            "no request has `hash_ids`, but there is a list `{name}`: rename it if it has the ids of \
             the prompt's blocks, and remove it otherwise"
        );
    }
    Ok("no request has `hash_ids`, so no two prompts share a prefix".to_owned())
}

/// The tokens for which an id stands. Fails if the ids fit no size, or contradict the one that is given.
fn fit_block_tokens(lines: &[Line], given: Option<u32>, notes: &mut Vec<String>) -> Result<u32> {
    let lines: Vec<_> = lines.iter().filter(|line| !line.ids.is_empty()).collect();
    let most_are = |is: &dyn Fn(&Line) -> bool| {
        lines.iter().filter(|line| is(line)).count() as f64 >= MOST * lines.len() as f64
    };

    let assumed = given.unwrap_or(BLOCK_TOKENS);
    if most_are(&|line| line.fits(assumed)) {
        return Ok(assumed);
    }

    let tokens: f64 = lines.iter().map(|line| f64::from(line.prompt_tokens)).sum();
    let ids: usize = lines.iter().map(|line| line.ids.len()).sum();
    let seen = format!(
        "the prompts have {:.1} tokens for each of their `hash_ids`",
        tokens / ids as f64
    );
    let mut sizes = (0..=16).map(|exponent| 1 << exponent);
    let fitting = sizes.find(|size| most_are(&|line| line.fits(*size)));

    let has_few_ids = |line: &Line| line.ids.len() as u32 <= line.prompt_tokens.div_ceil(assumed);
    match (given, fitting) {
        (None, Some(size)) => {
            notes.push(format!(
                "{seen}, so the trace is read with --block-tokens {size}"
            ));
            Ok(size)
        }
        (Some(_), _) if most_are(&has_few_ids) => {
            notes.push(format!(
                "{seen}; the tokens after a prompt's last id count as new"
            ));
            Ok(assumed)
        }
        (Some(_), _) => bail!("{seen}, which is too few for --block-tokens {assumed}"),
        (None, None) => bail!("{seen}: give --block-tokens, the tokens for which an id stands"),
    }
}

/// A trace with any `delay` consists of sessions, and keeps its order.
fn sort_by_time(lines: &mut [Line], path: &Path, notes: &mut Vec<String>) -> Result<ArrivalTiming> {
    if lines.iter().any(|line| line.delay.is_some()) {
        let delays = lines.iter().filter_map(|line| line.delay);
        let longest = delays.fold(0.0, f64::max);
        if 0.0 < longest && longest < 0.5 {
            notes.push(format!(
                "no `delay` is above {:.0} ms; if they are seconds, multiply them by 1000",
                longest * 1e3
            ));
        }
        return Ok(ArrivalTiming::Sessions);
    }

    let Some(untimed) = lines.iter().position(|line| line.timestamp.is_none()) else {
        let time = |line: &Line| line.timestamp.unwrap_or(0.0);
        lines.sort_by(|a, b| time(a).total_cmp(&time(b)));

        let tick_seconds = tick_seconds(&Vec::from_iter(lines.iter().map(time)));
        if tick_seconds >= 0.1 {
            notes.push(format!(
                "the timestamps advance in steps of {tick_seconds:.1} s, so requests are spread over \
                 their step; give the requests of a real burst timestamps of their own"
            ));
        }
        return Ok(ArrivalTiming::Timestamps { tick_seconds });
    };

    ensure!(
        lines.iter().all(|line| line.timestamp.is_none()),
        "request {} of {} has no timestamp; give one to every request, or to none",
        untimed + 1,
        path.display()
    );
    Ok(ArrivalTiming::Poisson)
}

/// The resolution of the clock that gave these sorted times; 0 if it is finer than the traffic. A clock is
/// coarse if requests often have equal times, and all others are whole ticks apart.
fn tick_seconds(times: &[f64]) -> f64 {
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    let mut gaps: Vec<_> = gaps.filter(|gap| *gap > 0.0).collect();
    if gaps.is_empty() || gaps.len() as f64 >= MOST * (times.len() - 1) as f64 {
        return 0.0;
    }

    // Mooncake's clock is off by a millisecond now and then, so the shortest gap will not do.
    gaps.sort_by(f64::total_cmp);
    let tick = gaps[gaps.len() / 10];
    let is_whole = |gap: &&f64| (**gap / tick - (**gap / tick).round()).abs() < 0.02;
    let are_whole = gaps.iter().filter(is_whole).count() as f64 >= MOST * gaps.len() as f64;

    if are_whole && tick <= TICK_SECONDS_MAX {
        tick
    } else {
        0.0
    }
}

/// Without an id, a conversation is known by this many ids: those that all prompts share, and one more.
fn opening_ids(lines: &[Line]) -> usize {
    let first = lines.first().map_or(&[][..], |line| &line.ids);
    let all_share = |(at, id): &(usize, &u64)| {
        let mut lines = lines.iter();
        lines.all(|line| line.ids.get(*at).is_none_or(|other| other == *id))
    };
    1 + first.iter().enumerate().take_while(all_share).count()
}
