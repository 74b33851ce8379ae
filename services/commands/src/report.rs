//! `kvatlas report`: why tokens were computed, what more cache would give, and what routing costs.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use common_server::escape::shell_word;
use scorer_analytics::{
    CacheHitsOfBasis, CacheMissCauseReport, EngineReportedHitTotals, ModelSavings, RequesterShare,
    Savings, span,
};

use crate::cli::ReportArgs;
use crate::table::{Table, escaped, or_dash};

/// A further reason of a cause gets a line if it has at least one in so many of its tokens.
const REASON_PARTS: u64 = 10;

#[expect(clippy::print_stdout, reason = "the report is this command's output")]
pub(crate) async fn run(args: ReportArgs) -> Result<()> {
    let url = format!(
        "{}/v1/savings?minutes={}",
        args.ask.http_url(),
        args.minutes
    );
    let savings: Savings = match args.ask.get(&url).await? {
        (200, text) => {
            serde_json::from_str(&text).with_context(|| format!("the response from {url}"))?
        }
        (404, _) => bail!("{url}: no report there; ask a scorer, or give this process --scorer"),
        (status, text) => bail!("{url}: {status}: {}", text.trim()),
    };

    if args.ask.json {
        println!("{}", serde_json::to_string(&savings)?);
    } else {
        print!("{}", as_text(&savings));
    }
    Ok(())
}

fn as_text(savings: &Savings) -> String {
    let period = span(Duration::from_secs(savings.seconds));
    if savings.models.is_empty() {
        return format!(
            "no request has ended, no engine's metrics have counted one, and no block has entered the \
             index, in the last {period}. If engines have work, run `kvatlas doctor`. While it says \
             `learning the caches`, their blocks wait for a prompt: run `kvatlas score --chat FILE` \
             once for each system prompt\n"
        );
    }

    let mut sections = Vec::new();
    if savings.models.len() > 1 {
        sections.push(section(&savings.fleet, &period));
    }
    sections.extend(savings.models.iter().map(|sums| section(sums, &period)));
    sections.join("\n")
}

fn section(sums: &ModelSavings, period: &str) -> String {
    let name = match &sums.model {
        Some(model) => escaped(model),
        None => "all models".to_owned(),
    };
    let mut text = format!(
        "{name}, in the last {period}\n{}{}",
        of_requests(sums),
        of_events(sums)
    );

    let caveat = sums.events.iter().flat_map(|events| &events.caveat);
    for note in caveat.chain(&sums.events_note) {
        text += &format!("{}\n", escaped(note));
    }
    text
}

fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}

fn of_requests(sums: &ModelSavings) -> String {
    let Some(hit_rate) = sums.hit_rate.filter(|_| sums.prompt_tokens > 0) else {
        return match &sums.engine_metrics {
            Some(metrics) => format!(
                "\nKVAtlas routed no request by its prefix.\n{}.\n",
                of_metrics(metrics)
            ),
            None => {
                "\nKVAtlas routed no request, so the figures are from events alone.\n".to_owned()
            }
        };
    };

    let mut text = format!(
        "\n{} requests, {} prompt tokens, {} from caches{}\n",
        sums.requests,
        sums.prompt_tokens,
        percent(hit_rate),
        basis_of(&sums.hits)
    );
    if let Some(metrics) = &sums.engine_metrics
        && metrics.other_tokens > 0
    {
        text += &format!(
            "{}. {} of these tokens are from other clients, or from requests that have not ended.\n",
            of_metrics(metrics),
            metrics.other_tokens
        );
    }
    for caveat in &sums.caveats {
        text += &format!("{}\n", escaped(caveat));
    }

    text += "\n";
    for line in sums.causes.iter().flat_map(lines_of_cause) {
        text += &format!("{}\n", escaped(&line));
    }
    text
}

fn of_metrics(metrics: &EngineReportedHitTotals) -> String {
    format!(
        "The engines' metrics report {} requests, {} prompt tokens, {} from caches",
        metrics.requests,
        metrics.prompt_tokens,
        percent(metrics.hit_rate)
    )
}

/// The end of the sentence about the hit rate, which says how it is known.
fn basis_of(hits: &[CacheHitsOfBasis]) -> String {
    match hits {
        [] => ", estimated where engines reported none.".to_owned(),
        [only] => format!(", {}.", escaped(&only.label)),
        parts => {
            let mut text = ":".to_owned();
            for part in parts {
                let rate = percent(part.cached_tokens as f64 / part.prompt_tokens as f64);
                let label = escaped(&part.label);
                text += &format!("\n{rate:>6}  of {} tokens, {label}", part.prompt_tokens);
            }
            text
        }
    }
}

fn lines_of_cause(cause: &CacheMissCauseReport) -> Vec<String> {
    let share = percent(cause.share);
    let mut headline = format!(
        "{share:>6}  {} tokens computed: {}",
        cause.tokens, cause.label
    );
    if let Some(detail) = &cause.detail {
        headline += &format!(", {detail}");
    }

    let mut lines = vec![headline, format!("        {}", cause.remedy)];
    for further in cause.reasons.iter().skip(1) {
        if further.tokens >= cause.tokens / REASON_PARTS {
            lines.push(format!(
                "        For {} of them: {}",
                further.tokens, further.remedy
            ));
        }
    }

    for (attribute, requesters) in [
        ("key", &cause.keys),
        ("tenant", &cause.tenants),
        ("conversation", &cause.conversations),
    ] {
        if !requesters.is_empty() {
            lines.push(format!("        By {attribute}: {}", shares(requesters)));
        }
    }

    // Clients choose the ids, and one that begins with `-` would be read as a flag.
    if let Some(id) = &cause.example
        && !id.starts_with('-')
    {
        let id = shell_word(id);
        lines.push(format!("        For example: kvatlas why {id}"));
    }
    lines
}

fn shares(requesters: &[RequesterShare]) -> String {
    let parts: Vec<_> = requesters
        .iter()
        .map(|requester| format!("{} {}", requester.name, percent(requester.share)))
        .collect();
    parts.join(", ")
}

fn of_events(sums: &ModelSavings) -> String {
    let note = sums.more_cache_note.as_deref().map(escaped);
    let Some(events) = &sums.events else {
        return note.map_or_else(String::new, |note| format!("\n{note}\n"));
    };

    let mut text = format!(
        "\nEngines computed {} tokens according to their KV events, including replies and other clients' requests.\n{:>6}  {} tokens while another engine held them\n",
        events.computed_tokens,
        percent(events.share),
        events.held_elsewhere_tokens,
    );
    if let Some(remedy) = &events.remedy {
        text += &format!("        {}\n", escaped(remedy));
    }

    if let Some(note) = note {
        return format!("{text}{note}\n");
    }
    let Some(seconds) = events.evicted_seconds_before else {
        return text;
    };
    text += &format!(
        "{:>6}  {} tokens recomputed, on average {} after their eviction\n\n\
         With more cache, estimated from a sample of the evicted blocks:\n",
        percent((events.evicted_tokens as f64 / events.computed_tokens as f64).min(1.0)),
        events.evicted_tokens,
        span(Duration::from_secs(seconds)),
    );

    let mut table = Table::new(["cache", "tokens saved", "hit rate"]);
    for more in &sums.more_cache {
        table.row([
            format!("{} times", more.times),
            more.saved_tokens.to_string(),
            or_dash(more.hit_rate.map(percent)),
        ]);
    }
    text + table.render().as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_prints_every_figure_and_escapes_control_characters() {
        let sums = json!({
            "model": "a\nb", "requests": 2, "prompt_tokens": 1000, "cached_tokens": 400, "hit_rate": 0.4,
            "hits": [{"basis": "reported", "label": "reported", "prompt_tokens": 800, "cached_tokens": 200},
                {"basis": "estimated", "label": "estimated", "prompt_tokens": 200, "cached_tokens": 200}],
            "caveats": ["Too few."],
            "engine_metrics": {"requests": 5, "prompt_tokens": 4000, "cached_tokens": 1000,
                "hit_rate": 0.25, "other_tokens": 3000},
            "causes": [{"cause": "evicted", "label": "evicted", "tokens": 600, "share": 1.0,
                "detail": "long ago", "remedy": "Add cache.", "example": "r-1",
                "reasons": [{"reason": "removed", "tokens": 500, "remedy": "Add cache."},
                    {"reason": "engine_ended", "tokens": 100, "remedy": "Restart less."}],
                "keys": [{"name": "ann", "tokens": 450, "share": 0.75},
                    {"name": "bob", "tokens": 150, "share": 0.25}],
                "tenants": [{"name": "x\ny", "tokens": 600, "share": 1.0}]},
                {"cause": "new", "label": "new", "tokens": 0, "share": 0.0,
                "remedy": "\u{1b}[2J", "example": "r;date"}],
            "more_cache": [{"times": 2, "saved_tokens": 100, "hit_rate": 0.5}],
            "events": {"computed_tokens": 800, "held_elsewhere_tokens": 80, "share": 0.1,
                "evicted_tokens": 200, "evicted_seconds_before": 180, "caveat": "Estimates."},
        });
        let savings = json!({"seconds": 3600, "fleet": sums, "models": [sums]});
        let expected = r"a\nb, in the last 60 min

2 requests, 1000 prompt tokens, 40.0% from caches:
 25.0%  of 800 tokens, reported
100.0%  of 200 tokens, estimated
The engines' metrics report 5 requests, 4000 prompt tokens, 25.0% from caches. 3000 of these tokens are from other clients, or from requests that have not ended.
Too few.

100.0%  600 tokens computed: evicted, long ago
        Add cache.
        For 100 of them: Restart less.
        By key: ann 75.0%, bob 25.0%
        By tenant: x\ny 100.0%
        For example: kvatlas why r-1
  0.0%  0 tokens computed: new
        \u{1b}[2J
        For example: kvatlas why 'r;date'

Engines computed 800 tokens according to their KV events, including replies and other clients' requests.
 10.0%  80 tokens while another engine held them
 25.0%  200 tokens recomputed, on average 3 min after their eviction

With more cache, estimated from a sample of the evicted blocks:
cache    tokens saved  hit rate
2 times           100     50.0%
Estimates.
";
        assert_eq!(as_text(&serde_json::from_value(savings).unwrap()), expected);
    }

    #[test]
    fn report_without_routed_requests_shows_the_engines_hit_rate() {
        let sums = json!({
            "model": "q", "requests": 0, "prompt_tokens": 0, "cached_tokens": 0, "hit_rate": 0.25,
            "causes": [], "more_cache": [], "more_cache_note": "Unknown.", "events_note": "Try events.",
            "engine_metrics": {"requests": 5, "prompt_tokens": 4000, "cached_tokens": 1000,
                "hit_rate": 0.25, "other_tokens": 4000},
        });
        let savings = json!({"seconds": 60, "fleet": sums, "models": [sums]});
        let expected = "q, in the last 60 s

KVAtlas routed no request by its prefix.
The engines' metrics report 5 requests, 4000 prompt tokens, 25.0% from caches.

Unknown.
Try events.
";
        assert_eq!(as_text(&serde_json::from_value(savings).unwrap()), expected);
    }
}
